"""Every refusal reason in the code has a text for pages, and there are no unused texts."""

import ast
from pathlib import Path

import pytest

from murmur.privacy.own_parts import CHANGED_ROWS, OTHER_WEIGHTS
from murmur.privacy.sum_history import SUMMED_BEFORE
from murmur.protocol.reasons import Why
from murmur.protocol.refusals import REASONS
from murmur.web.text.refusals import client_reason_text

ROOT = Path(__file__).parents[2]
# The reasons that the code gives by name.
CONSTANTS = {"SUMMED_BEFORE": SUMMED_BEFORE, "OTHER_WEIGHTS": OTHER_WEIGHTS, "CHANGED_ROWS": CHANGED_ROWS}


@pytest.mark.slow
def test_every_reason_has_words_and_all_words_are_used():
    used: set[str] = set()
    for folder in ("privacy", "clients", "engine", "coordinator", "simulation"):
        for path in (ROOT / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.args:
                    reason = node.args[0]
                    is_refusal = node.func.id in ("refusal", "PrivacyRefusal")
                    if is_refusal and isinstance(reason, ast.Constant):
                        used.add(str(reason.value))
                    elif is_refusal and isinstance(reason, ast.Name) and reason.id in CONSTANTS:
                        used.add(CONSTANTS[reason.id])
    assert used == REASONS.keys()


def test_the_code_of_an_error_is_not_shown():
    assert client_reason_text(Why.SITE_FAILED(error="task_error", why="no rows are left")) == "no rows are left"
