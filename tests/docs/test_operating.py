"""The messages, variables and options that the pages for admins and sites quote are those of the code."""

import ast
import re
import tomllib
from collections.abc import Iterator

import pytest

from murmur.clients.settings import Settings as SiteSettings
from murmur.coordinator.settings import Settings as CoordinatorSettings

from .examples import ROOT

GAP = "…"  # stands for a value in a quoted message
MESSAGE_TABLE = re.compile(r"^\| Message \|.*\n\|[-|]+\n((?:\|.*\n)+)", re.MULTILINE)


@pytest.fixture(scope="module")
def sources() -> list[str]:
    """The text of each Python file that is installed with Murmur."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    folders = project["tool"]["setuptools"]["package-dir"].values()
    return [file.read_text() for folder in folders for file in (ROOT / folder).rglob("*.py")]


def strings(node: ast.AST) -> Iterator[str]:
    """Yield the strings in a piece of code, except for docstrings. The fields of f-strings become gaps."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else GAP for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


def quoted_messages(page: str) -> list[str]:
    """Return the code spans in the first column of all tables of messages."""
    rows = "".join(MESSAGE_TABLE.findall(page)).splitlines()
    return [message for row in rows for message in re.findall(r"`([^`]+)`", row.split("|")[1])]


@pytest.mark.release
def test_every_message_that_the_reference_quotes_is_in_the_code(sources: list[str]) -> None:
    messages = quoted_messages((ROOT / "docs" / "reference" / "messages.md").read_text())
    code_strings = "\n".join(string for source in sources for string in strings(ast.parse(source)))

    patterns = {message: ".*".join(map(re.escape, message.strip(GAP).split(GAP))) for message in messages}
    assert len(messages) > 50
    assert [message for message, pattern in patterns.items() if not re.search(pattern, code_strings)] == []


def test_every_variable_in_the_code_is_a_setting_or_is_listed(sources: list[str]) -> None:
    page = (ROOT / "docs" / "reference" / "settings.md").read_text()
    listed = set(re.findall(r"^\| `(MURMUR_\w+)`", page, re.MULTILINE))
    settings = {f"MURMUR_{name.upper()}" for name in CoordinatorSettings.model_fields}
    settings |= {f"MURMUR_CLIENT_{name.upper()}" for name in SiteSettings.model_fields}

    used = {name for source in sources for name in re.findall(r'"(MURMUR_[A-Z_]*[A-Z])"', source)}
    assert "MURMUR_CONFIG" in used
    assert used - settings - listed == set()
