"""Types for a model's fields that hold a reason. A field of the type `str` would lose its code and values."""

import json
from typing import Annotated, Any

from pydantic import PlainSerializer, ValidatorFunctionWrapHandler, WrapValidator

from .reasons import Reason, from_json, to_json

MAX_CHARACTERS = 4096  # of a reason in a message. Its text has all its values


def _keep_code(value: Any, validate_text: ValidatorFunctionWrapHandler) -> str:
    reason = from_json(value) if isinstance(value, dict) else value
    text = validate_text(reason)
    return reason if isinstance(reason, Reason) else text


def _limit_size(value: Any, validate: ValidatorFunctionWrapHandler) -> str:
    reason = validate(value)
    if len(reason) > MAX_CHARACTERS:
        raise ValueError("the reason is too long")
    json.dumps(to_json(reason), ensure_ascii=False).encode()  # refuses half of a surrogate pair, which can't be stored
    return reason


# In a view. Its JSON is the English text.
ReasonText = Annotated[str, WrapValidator(_keep_code)]
# In a stored model. Its JSON also has the code and values.
CodedReason = Annotated[ReasonText, PlainSerializer(to_json, when_used="json")]
# The same in a message.
SentReason = Annotated[CodedReason, WrapValidator(_limit_size, json_schema_input_type=str | dict[str, Any])]
