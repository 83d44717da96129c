"""Texts that an export has damaged are reported, and sound ones are not."""

from pathlib import Path
from typing import Any

import pytest

from murmur.engine.task.task import load_task
from murmur.tasks.reading.damaged_text import CUT_BY_SPREADSHEET, NO_VALUE, WRONG_ENCODING, report_damage
from murmur.tasks.reading.problems import Problems, Rule

from .scans import write_table
from .tiny_text import CLASSES, make_base

SOUND = ("Fièvre", "50 µg", "5 μg", "it’s ≥ 3", "œdème", "kaszel był", "жар", "发烧", "„Fuß“", "« opéré\xa0»", "NÃO")


def rules(value: Any, *ignored: str) -> list[Rule]:
    problems = Problems()
    report_damage(value, "row 1", problems, ignored)
    return [*problems.warnings]


@pytest.mark.parametrize("text", [*SOUND, "None", "Na", "unknown", "#NOF", "NULL allele"])
def test_a_sound_text_is_not_reported(text: str):
    assert rules(text) == []


@pytest.mark.parametrize("text", SOUND)
@pytest.mark.parametrize("encoding", ["cp1252", "latin-1", "ascii"])
def test_utf_8_that_was_read_in_another_encoding_is_reported(text: str, encoding: str):
    assert rules(text.encode().decode(encoding, "replace")) == [WRONG_ENCODING]


def test_only_a_text_that_fills_a_cell_counts_as_cut():
    assert [rules("a" * length) for length in (32_766, 32_767, 32_768)] == [[], [CUT_BY_SPREADSHEET], []]


def test_messages_are_checked_without_their_ignored_keys():
    messages = [{"role": "user", "content": "Dose?", "Name": "NULL"}]
    assert rules(messages, "name") == []
    assert rules([*messages, {"role": "assistant", "content": "nan"}], "name") == [NO_VALUE]


@pytest.mark.slow
@pytest.mark.parametrize("task", ["texts", "chat"])
def test_both_tasks_name_the_damaged_row(task: str, tmp_path: Path):
    make_base(tmp_path / "tiny", "bert" if task == "texts" else "llama")
    options: dict[str, Any] = {"base": "tiny", "bases": str(tmp_path)}
    texts = ("hot", "#NAME?")
    if task == "texts":
        options["classes"] = CLASSES
        rows = [{"text": text, "label": CLASSES[0]} for text in texts]
    else:
        rows = [{"question": f"hot {n}", "answer": text} for n, text in enumerate(texts)]

    site: Any = load_task(task, options | {"table": write_table(tmp_path / "a.csv", rows)})
    assert site.site.problems.warnings[NO_VALUE] == ["row 3"]
