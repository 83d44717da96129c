"""What a study's run stores in its last version: the result and the dictionary, as JSON in tensors of bytes."""

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import torch
from pydantic import ValidationError
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import DICTIONARY, RESULT, Result
from murmur.tables.study import Study


def dictionary_text(study: Study) -> str:
    """Return a study, or a part of it, as JSON for the option `dictionary` of an algorithm."""
    return json.dumps(study.values, ensure_ascii=False)


@lru_cache(maxsize=16)
def read_dictionary(text: str) -> Study:
    """Return the study that `dictionary_text` has written, or raise OperatorError."""
    try:
        return Study.model_validate_json(text)
    except ValidationError:
        raise OperatorError("the run has no study dictionary: start it with murmur study") from None


def modelled_event(study: Study, outcome: str) -> str:
    """Return the category that a run with this dictionary models. `plan` names it there unless it is the second."""
    column = study.columns[outcome]
    return column.event or column.categories[1]


def outcome_fields(study: Study, outcome: str) -> dict[str, Any]:
    """Return the fields of a model's result that name its outcome and event. A number has no event."""
    column = study.columns[outcome]
    event = modelled_event(study, outcome) if column.categories else None
    event_label = event and column.labels.get(event, event)
    return {"outcome": outcome, "event": event, "event_label": event_label}


def result_tensors(result: Result) -> dict[str, Tensor]:
    """Return a result and its dictionary as the tensors that `read_result` reads."""
    return {RESULT: _json_tensor(result.to_dict()), DICTIONARY: _json_tensor(result.dictionary)}


def with_result_fields(version: Mapping[str, Tensor], fields: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return a version's tensors with more fields in its result. Without any, they are unchanged."""
    if not fields:
        return {**version}
    stored = json.loads(version[RESULT].numpy().tobytes())
    return {**version, RESULT: _json_tensor({**stored, **fields})}


def _json_tensor(value: object) -> Tensor:
    text = json.dumps(value, ensure_ascii=False, allow_nan=False)
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
