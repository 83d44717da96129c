"""The results of a study's analyses as typed objects, and how to read one from a run's last version."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from ..errors import OperatorError
from ..families import FAMILY_DESCRIPTIONS
from .base import Exclusion, Model, Result
from .curves import SurvivalCurves
from .models import FEW_ROWS, RISK_TITLES, Estimate, Fit, RiskFit, RiskKind
from .summary import ColumnSummary, Group, Summary
from .texts import HIDDEN_COLUMNS, NOTES, WARNINGS, Note, p_text

__all__ = [
    "FEW_ROWS",
    "HIDDEN_COLUMNS",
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
    "Result",
    "RiskFit",
    "RiskKind",
    "Summary",
    "SurvivalCurves",
    "p_text",
    "read_result",
]

RESULT, DICTIONARY = "result", "dictionary"  # tensors of a run's last version: JSON as bytes


def read_result(version: Mapping[str, Any]) -> Summary | SurvivalCurves | Fit | RiskFit:
    """The result in a version's tensors, of NumPy or torch. Raises OperatorError if there is none."""
    if not {RESULT, DICTIONARY} <= version.keys():
        raise OperatorError("this is not the result of a study, or its run has not finished")
    try:
        stored, dictionary = (json.loads(bytes(version[name].tolist())) for name in (RESULT, DICTIONARY))
        kinds = {"statistics": Summary, "table": Summary, "survival": SurvivalCurves, "regression": Fit}
        kind = {**kinds, **dict.fromkeys(RISK_TITLES, RiskFit)}[stored["kind"]]
        return kind.model_validate({**_implied(stored, dictionary), **stored, "dictionary": dictionary})
    except (ValidationError, LookupError, ValueError):
        raise OperatorError("this release of Murmur can't read the result: upgrade it") from None


def _implied(stored: Mapping[str, Any], dictionary: Mapping[str, Any]) -> dict[str, Any]:
    """What results of earlier releases computed without saying so. Their event was always the second category."""
    if stored["kind"] in ("statistics", "table"):
        return {"quartile_type": 1}
    if "outcome" in stored:
        return {}
    columns = dictionary["columns"]
    outcome = stored.get("formula", "").partition("~")[0].strip()
    implied: dict[str, Any] = {"outcome": (outcome := outcome or dictionary["outcome"])}
    if categories := columns[outcome].get("categories"):
        event = categories[1]
        implied |= {"event": event, "event_label": columns[outcome].get("labels", {}).get(event, event)}
    if family := stored.get("family"):
        description = FAMILY_DESCRIPTIONS[family]
        references = {name: c["categories"][0] for name, c in columns.items() if "categories" in c and name != outcome}
        time = dictionary["time"] if description.timed else None
        implied |= {"effect": description.effect, "references": references, "time": time}
    return implied
