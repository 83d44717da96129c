"""The question behind a result, and the file of questions that repeats a report."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

import tomlkit
from pydantic import TypeAdapter, ValidationError

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import Fit, Result, RiskFit, Summary

R = TypeVar("R", bound=Result)

ARGUMENTS = {  # of the methods of `murmur.study.Analyses`. Results have attributes of the same names
    "stats": ("by", "where", "columns"),
    "survival": ("formula", "where", "event", "times"),
    "fit": ("formula", "where", "family", "event", "time", "site_effects", "errors", "weights"),
    "fit_risk_model": ("kind", "formula", "event", "hold_out"),
}
TYPES: dict[str, Any] = {"columns": list[str], "times": list[float], "site_effects": bool, "hold_out": bool}  # or str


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


def read_questions(path: Path) -> list[tuple[str, dict[str, Any]]]:
    """The method and the arguments of each question in a file. Raises OperatorError."""
    try:
        tables = tomllib.loads(path.read_text("utf-8-sig"))
        questions = TypeAdapter(list[dict[str, Any]]).validate_python(tables.pop("question", None))
    except ValidationError:
        raise OperatorError(f"{path} has no questions: begin each one with [[question]]") from None
    except (OSError, ValueError) as error:
        raise OperatorError(f"{path} can't be read: {error}") from None
    if tables:
        raise OperatorError(f"{path} has {', '.join(tables)}: begin each question with [[question]]")
    return [checked(question, f"question {number} of {path}") for number, question in enumerate(questions, 1)]


def checked(question: dict[str, Any], place: str) -> tuple[str, dict[str, Any]]:
    """The method and the arguments of a question. Raises OperatorError, which begins with `place`."""
    if (ask := str(question.pop("ask", ""))) not in ARGUMENTS:
        raise OperatorError(f"{place} needs ask = one of {', '.join(ARGUMENTS)}")
    if ask != "stats" and (needed := ARGUMENTS[ask][0]) not in question:
        raise OperatorError(f"{place} needs {needed} = …")
    for name, value in question.items():
        if name not in ARGUMENTS[ask]:
            raise OperatorError(f"{place} has {name}: use {', '.join(ARGUMENTS[ask])}")
        try:
            TypeAdapter[Any](TYPES.get(name, str)).validate_python(value, strict=True)
        except ValidationError as error:
            raise OperatorError(f"{place}, {name}: {error.errors()[0]['msg']}") from None
    return ask, question
