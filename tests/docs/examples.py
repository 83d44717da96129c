"""The examples of README and docs: fenced code blocks, and the commands in them."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

ROOT = Path(__file__).parents[2]
PATTERNS = ("README.md", "CONTRIBUTING.md", "docs/**/*.md", "examples/*/README.md", "benchmarks/README.md")
PAGES = [page for pattern in PATTERNS for page in sorted(ROOT.glob(pattern))]
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
STARTS = ("murmur", "python", "make")


@dataclass(frozen=True, slots=True)
class Example:
    """A code block of a page. `line` is its first line there."""

    page: Path
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"

    def commands(self) -> Iterator[list[str]]:
        """The commands that Murmur provides, split as a shell does, also those that another command starts."""
        for line in self.text.replace("\\\n", " ").splitlines():
            lexer = shlex.shlex(line, posix=True, punctuation_chars=";&|>")
            lexer.whitespace_split = True
            command: list[str] = []
            for word in (*lexer, ";"):
                if set(word) <= set(";&|>"):
                    first = next((i for i, w in enumerate(command) if w in STARTS), None)
                    if first is not None:
                        yield command[first:]
                    command = []
                else:
                    command.append(word)


def examples(language: str, *pages: Path) -> list[Example]:
    """All code blocks in a language, of these pages or of all."""
    found: list[Example] = []
    for page in pages or PAGES:
        text = page.read_text()
        found += [
            Example(page, text[: match.start(2)].count("\n") + 1, match[1], match[2])
            for match in BLOCK.finditer(text)
            if match[1] == language
        ]
    return found


def example_with(text: str, language: str, page: Path) -> Example:
    """The page's only code block in a language that has this text."""
    (example,) = (example for example in examples(language, page) if text in example.text)
    return example


def write_site(folder: Path) -> None:
    """tasks.py as the docs print it, and a table for it."""
    task = examples("python", ROOT / "docs" / "tasks.md")[0].text
    assert task.startswith("# tasks.py\n")
    (folder / "tasks.py").write_text(task)
    draw = np.random.default_rng(0)
    rows = draw.normal(size=(200, 13))
    table = np.column_stack([rows, rows[:, 0] > 0])
    np.savetxt(folder / "patients.csv", table, delimiter=",", header=",".join("abcdefghijklmn"), comments="")


def run(example: Example, names: dict[str, Any], **replaced: str) -> None:
    """Run a Python example, as a cell of a notebook whose variables are `names`."""
    text = example.text
    for old, new in replaced.items():
        assert old in text
        text = text.replace(old, new)
    exec(compile(text, str(example), "exec", dont_inherit=True), names)


def run_page(page: str, **names: Any) -> dict[str, Any]:
    """Run all Python examples of a page in their order and return the variables."""
    names = {"__name__": "examples", "torch": torch, "nn": nn} | names
    for example in examples("python", ROOT / page):
        run(example, names)
    return names
