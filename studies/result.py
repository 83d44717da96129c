"""What a study's run leaves in its last version: the result and the dictionary, as JSON in tensors of bytes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, is_dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from pydantic import ValidationError
from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.tables.study import Study

RESULT, DICTIONARY = "result", "dictionary"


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


def written(result: Any, dictionary: str) -> dict[str, Tensor]:
    """The tensors for a result, a dataclass or a mapping."""
    values = asdict(result) if is_dataclass(result) and not isinstance(result, type) else result
    texts = {RESULT: json.dumps(values, ensure_ascii=False, allow_nan=False), DICTIONARY: dictionary}
    return {name: torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8) for name, text in texts.items()}


def read_result(version: Mapping[str, Any]) -> tuple[dict[str, Any], Study]:
    """Result and dictionary of a version's tensors. Raises OperatorError if it has none."""
    if not {RESULT, DICTIONARY} <= version.keys():
        raise OperatorError("this is not the result of a study, or its run has not finished")
    result, dictionary = (np.asarray(version[name], np.uint8).tobytes().decode() for name in (RESULT, DICTIONARY))
    return json.loads(result), read_dictionary(dictionary)
