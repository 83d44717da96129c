"""The question behind a result, and the file of questions that repeats a report."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

import tomlkit

from murmur.protocol.study_results import Fit, Result, RiskFit, Summary

R = TypeVar("R", bound=Result)

ARGUMENTS = {  # of the methods of `murmur.study.Analyses`. Results have attributes of the same names
    "stats": ("by", "where", "columns"),
    "survival": ("formula", "where", "event", "times"),
    "fit": ("formula", "where", "family", "event", "time", "site_effects", "errors", "weights"),
    "fit_risk_model": ("kind", "formula", "event", "hold_out"),
}


def question_of(result: Result) -> dict[str, Any]:
    """`ask`, the name of a method of `murmur.study.Analyses`, and the arguments with which it gives this result."""
    values, ask = result.model_dump(), "fit" if isinstance(result, Fit) else "survival"
    if isinstance(result, Summary):
        ask, values["columns"] = "stats", [*result.columns]
    elif isinstance(result, RiskFit):
        terms = " + ".join(name for name in result.dictionary["columns"] if name != result.outcome)
        ask, values["formula"] = "fit_risk_model", f"{result.outcome} ~ {terms}"
        values["hold_out"] = result.auc is not None or result.untested
    elif values["formula"].lstrip().startswith("Surv(") and ask == "fit":
        values["time"] = None
    return {"ask": ask} | {name: values[name] for name in ARGUMENTS[ask] if values[name] not in (None, "", [])}


def latest(results: Sequence[R]) -> list[R]:
    """The last result of each question, in the order in which the questions were first asked."""
    return [*{repr(question_of(result)): result for result in results}.values()]


def questions_text(study: str, results: Sequence[Result]) -> str:
    """questions.toml."""
    hint = f"# Repeat the analysis: murmur study report {study} --questions questions.toml --to FOLDER\n\n"
    return hint + tomlkit.dumps({"question": [*map(question_of, results)]})  # pyright: ignore[reportUnknownMemberType]
