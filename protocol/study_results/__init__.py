"""The results of a study's analyses as typed objects, and how to read one from a run's last version."""

import json
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from ..errors import OperatorError
from ..families import FAMILY_DESCRIPTIONS
from .base import Exclusion, Model, Result
from .curves import SurvivalCurves
from .models import FEW_ROWS, RISK_TITLES, Estimate, Fit, ReferenceLevel, RiskFit, RiskKind
from .outdated import Outdated
from .summary import ColumnSummary, Group, Summary
from .texts import HIDDEN_COLUMNS, HISTORY_WARNINGS, NOTES, WARNINGS, Note, p_text

__all__ = [
    "FEW_ROWS",
    "HIDDEN_COLUMNS",
    "HISTORY_WARNINGS",
    "NOTES",
    "RISK_TITLES",
    "WARNINGS",
    "ColumnSummary",
    "Estimate",
    "Exclusion",
    "Fit",
    "Group",
    "Model",
    "Note",
    "Outdated",
    "ReferenceLevel",
    "Result",
    "RiskFit",
    "RiskKind",
    "Summary",
    "SurvivalCurves",
    "p_text",
    "read_result",
]

# The names of the tensors in a run's last version that have JSON as bytes.
RESULT = "result"
DICTIONARY = "dictionary"

_CLASS_BY_KIND: dict[str, type[Summary | SurvivalCurves | Fit | RiskFit]] = {
    "statistics": Summary,
    "table": Summary,
    "survival": SurvivalCurves,
    "regression": Fit,
    **dict.fromkeys(RISK_TITLES, RiskFit),
}


def read_result(version: Mapping[str, Any]) -> Summary | SurvivalCurves | Fit | RiskFit:
    """Return the result that a study's run has stored in its last version.

    Args:
        version: The version's tensors by name, of NumPy or torch.

    Raises:
        OperatorError: The version has no result, or one that this release can't read.
    """
    if not {RESULT, DICTIONARY} <= version.keys():
        raise OperatorError("this is not the result of a study, or its run has not finished")

    try:
        fields = _decode_json(version[RESULT])
        dictionary = _decode_json(version[DICTIONARY])
        result_class = _CLASS_BY_KIND[fields["kind"]]
        defaults = _fields_of_earlier_releases(fields, dictionary)
        return result_class.model_validate({**defaults, **fields, "dictionary": dictionary})
    except ValidationError, LookupError, ValueError:
        raise OperatorError("this release of Murmur can't read the result: upgrade it") from None


def _decode_json(tensor: Any) -> Any:
    return json.loads(bytes(tensor.tolist()))


def _fields_of_earlier_releases(fields: Mapping[str, Any], dictionary: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that earlier releases of Murmur did not store in a result, with the values that they used.

    Their event was always the outcome's second category, and a column's reference level was its first.

    Args:
        fields: The stored fields of the result. They take precedence over the returned ones.
        dictionary: The study's dictionary that was stored with it.
    """
    if fields["kind"] in ("statistics", "table"):
        return {"quartile_type": 1}  # the number of the rule for quartiles in Hyndman and Fan (1996)
    if "outcome" in fields:  # this result lacks nothing
        return {}

    columns = dictionary["columns"]
    formula_outcome = fields.get("formula", "").partition("~")[0].strip()
    outcome = formula_outcome or dictionary["outcome"]
    implied: dict[str, Any] = {"outcome": outcome}

    if categories := columns[outcome].get("categories"):
        event = categories[1]
        implied["event"] = event
        implied["event_label"] = columns[outcome].get("labels", {}).get(event, event)

    if family := fields.get("family"):
        description = FAMILY_DESCRIPTIONS[family]
        implied["effect"] = description.effect
        implied["references"] = {
            name: column["categories"][0]
            for name, column in columns.items()
            if "categories" in column and name != outcome
        }
        implied["time"] = dictionary["time"] if description.is_time_to_event else None
    return implied
