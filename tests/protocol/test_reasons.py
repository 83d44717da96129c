"""The table of reasons: its wordings stay readable, and its data survive storage."""

from __future__ import annotations

import ast
import copy
import json
import re
from collections.abc import Iterator
from pathlib import Path
from string import Formatter

import pytest

from murmur.protocol.errors import BadUpdate
from murmur.protocol.reasons import DEPTH, EARLIER, WITHOUT_VALUES, Why, read, reason_fields

ROOT = Path(__file__).parents[2]
# Every wording that a database or an agent may have, by code. Add new ones; remove none that was stored or sent.
RELEASED: dict[str, list[str]] = json.loads((ROOT / "tests" / "fixtures" / "reasons.json").read_text())


def fields(template: str) -> set[str]:
    return {name for _, name, _, _ in Formatter().parse(template) if name}


def test_every_released_wording_is_read_with_its_code_and_values() -> None:
    for code, templates in RELEASED.items():
        for template in templates:
            values = {name: "7" if name == "n" else f"a_{name}" for name in fields(template)}
            assert read(template.format(**values)).data == {"code": code, "values": values}, template


def test_every_wording_is_recorded_and_has_the_values_of_its_code() -> None:
    for template, code in ({code.value: code for code in Why} | EARLIER).items():
        assert template in RELEASED[code.name.lower()] and fields(template) == fields(code.value)
    for code, template in WITHOUT_VALUES.items():
        assert template in RELEASED[code.name.lower()] and not fields(template)


def producers() -> Iterator[tuple[Path, ast.AST]]:
    """The files that use the table, outside of the pages and commands, which only read reasons."""
    for folder in ("aggregation", "clients", "engine", "coordinator", "privacy", "protocol", "rounds", "simulation"):
        for path in (ROOT / folder).rglob("*.py"):
            if path.name != "reasons.py" and b"Why." in (source := path.read_bytes()):
                yield path, ast.parse(source)


def test_the_code_gives_every_reason_from_the_table_with_its_values() -> None:
    shapes = {re.sub(r"\{.+?\}", "{}", code.value) for code in Why if code is not Why.SITE_FAILED}
    # These are only read, from the messages of agents or from what earlier releases have stored.
    used = {"SITE_FAILED", "NEW_FIRST_MODEL", "NEW_MODEL_FOR_WEIGHTS", "USE_NEW_MODEL", "USE_OTHER_MODEL"}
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


def test_data_decide_where_the_text_would_be_misread() -> None:
    reason = Why.GROUP_LOST(n=2, why=Why.DROPPED(why=Why.NO_CONTACT(s=60.0, state="keys")))
    assert reason == "its group 2 was dropped: no contact for 60 s while keys"
    data = json.loads(json.dumps(reason_fields(reason)))["reason_data"]
    innermost = [*read("any other wording", data).with_nested()][-1]
    assert (innermost.code, innermost.values) == (Why.NO_CONTACT, {"s": 60, "state": "keys"})
    by = Why.STOPPED_BY(by="ops: night shift")
    assert read(str(by)).code is None and read(str(by), by.data).values == {"by": "ops: night shift"}


@pytest.mark.parametrize("data", [{"code": "newer", "values": {}}, {"code": "stopped_by", "values": {"user": "ada"}}])
def test_data_of_another_release_fall_back_to_the_text(data: dict[str, object]) -> None:
    assert read("stopped by ada", data).values == {"by": "ada"}


def test_an_error_keeps_its_reason_between_processes() -> None:
    error = copy.deepcopy(BadUpdate(Why.STOPPED_BY(by="a: b")))  # by __reduce__, as between processes
    assert read(error.detail).values == {"by": "a: b"}


def test_a_sites_text_is_never_more_than_the_detail_of_its_error() -> None:
    assert read(f"trainer_failed: {Why.LATE()}").code is Why.SITE_FAILED
    assert len([*read("a_b: " * 2000).with_nested()]) == DEPTH + 1
