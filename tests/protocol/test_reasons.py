"""The table of reasons: the code uses all of it, and a reason's code and values survive storage and messages."""

import ast
import copy
import json
import re
from collections.abc import Iterator
from pathlib import Path
from string import Formatter

import pytest
from pydantic import ValidationError

from murmur.protocol.errors import BadUpdate
from murmur.protocol.messages import Failure
from murmur.protocol.reasons import Why, as_reason, from_json, reason_fields, to_json

ROOT = Path(__file__).parents[2]


def fields(template: str) -> set[str]:
    return {name for _, name, _, _ in Formatter().parse(template) if name}


def producers() -> Iterator[tuple[Path, ast.AST]]:
    """The files that use the table, outside of the pages and commands, which only read reasons."""
    for folder in ("aggregation", "clients", "engine", "coordinator", "privacy", "protocol", "rounds", "simulation"):
        for path in (ROOT / folder).rglob("*.py"):
            if path.name != "reasons.py" and b"Why." in (source := path.read_bytes()):
                yield path, ast.parse(source)


def test_the_code_gives_every_reason_from_the_table_with_its_values() -> None:
    shapes = {re.sub(r"\{.+?\}", "{}", code.value) for code in Why if code is not Why.SITE_FAILED}
    used = set[str]()
    wrong = list[str]()
    for path, tree in producers():
        for node in ast.walk(tree):
            match node:
                case ast.Attribute(value=ast.Name(id="Why"), attr=name):
                    used.add(name)
                case ast.Call(func=ast.Attribute(value=ast.Name(id="Why"), attr=name), keywords=keywords):
                    if {keyword.arg for keyword in keywords} != fields(Why[name].value):
                        wrong.append(f"{path}:{node.lineno} gives other values than {name} has")
                case ast.JoinedStr(values=parts):
                    if "".join(str(p.value) if isinstance(p, ast.Constant) else "{}" for p in parts) in shapes:
                        wrong.append(f"{path}:{node.lineno} repeats a template")
                case _:
                    pass
    assert not wrong
    assert used == {code.name for code in Why}


def test_stored_data_give_the_code_and_a_text_never_does() -> None:
    reason = Why.GROUP_LOST(n=2, why=Why.DROPPED(why=Why.NO_CONTACT(s=60.0, state="keys")))
    assert reason == "its group 2 was dropped: no contact for 60 s while keys"

    data = json.loads(json.dumps(reason_fields(reason)))["reason_data"]
    innermost = [*as_reason("any other wording", data).with_nested()][-1]
    assert (innermost.code, innermost.values) == (Why.NO_CONTACT, {"s": 60, "state": "keys"})
    assert as_reason(str(reason)).code is None


@pytest.mark.parametrize("data", [{"code": "newer", "values": {}}, {"code": "stopped_by", "values": {"user": "ada"}}])
def test_data_of_another_release_leave_the_text(data: dict[str, object]) -> None:
    for reason in as_reason("halted by ada", data), from_json({"text": "halted by ada", "data": data}):
        assert reason == "halted by ada"
        assert reason.code is None


def test_an_error_keeps_its_reason_between_processes() -> None:
    error = copy.deepcopy(BadUpdate(Why.STOPPED_BY(by="a: b")))  # by __reduce__, as between processes
    assert as_reason(error.detail).values == {"by": "a: b"}


def test_an_agents_failure_arrives_with_its_code_and_values() -> None:
    sent = Failure(fence=1, code="operator_error", detail=Why.OUTSIDE_HOURS(time="18:00"))
    arrived = as_reason(Failure.model_validate_json(sent.model_dump_json()).detail)
    assert (arrived.code, arrived.values) == (Why.OUTSIDE_HOURS, {"time": "18:00"})


@pytest.mark.parametrize(
    "detail",
    [
        {"data": Why.LATE().data},
        {"text": "late", "data": "late"},
        {"text": "late", "data": {"code": 7, "values": {}}},
        {"text": "late", "data": {"code": "stopped_by", "values": {"by": ["ada"]}}},
        {"text": "", "data": {"code": "no_run", "values": {"run": "\ud800"}}},
        "a\ud800",
        to_json(Why.STOPPED_BY(by="x" * 5000)),
        "x" * 5000,
    ],
)
def test_a_malformed_or_long_reason_is_refused(detail: object) -> None:
    Failure.model_validate({"fence": 1, "code": "operator_error", "detail": to_json(Why.LATE())})
    with pytest.raises(ValidationError):
        Failure.model_validate({"fence": 1, "code": "operator_error", "detail": detail})


def test_values_that_the_template_lacks_are_never_stored() -> None:
    smuggled = {"code": "busy", "values": {"what": Why.CONTINUE_FROM(version="other@3").data}}
    failure = Failure.model_validate({"fence": 1, "code": "task_error", "detail": {"text": "busy", "data": smuggled}})
    assert failure.why.data == {"code": "site_failed", "values": {"error": "task_error", "why": "busy"}}
