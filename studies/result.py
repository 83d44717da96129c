"""What a study's run stores in its last version: the result and the dictionary, as JSON in tensors of bytes."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any

import torch
from pydantic import ValidationError
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import DICTIONARY, RESULT, Result
from murmur.tables.study import Study


def dictionary_text(study: Study) -> str:
    """A study, or a part of it, as the option `dictionary` of an algorithm."""
    return json.dumps(study.values, ensure_ascii=False)


@lru_cache(maxsize=16)
def read_dictionary(text: str) -> Study:
    """The opposite; raises OperatorError."""
    try:
        return Study.model_validate_json(text)
    except ValidationError:
        raise OperatorError("the run has no study dictionary: start it with murmur study") from None


def modelled_event(study: Study, outcome: str) -> str:
    """The category that a run with this dictionary models. `plan` names it there unless it is the second."""
    column = study.columns[outcome]
    return column.event or column.categories[1]


def outcome_fields(study: Study, outcome: str) -> dict[str, Any]:
    """What a model's result says about its outcome."""
    column = study.columns[outcome]
    event = modelled_event(study, outcome) if column.categories else None
    return {"outcome": outcome, "event": event, "event_label": event and column.labels.get(event, event)}


def written(result: Result) -> dict[str, Tensor]:
    """The tensors that `read_result` reads."""
    values = {RESULT: result.to_dict(), DICTIONARY: result.dictionary}
    texts = {name: json.dumps(value, ensure_ascii=False, allow_nan=False) for name, value in values.items()}
    return {name: torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8) for name, text in texts.items()}
