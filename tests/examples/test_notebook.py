"""The example notebook runs completely and produces the described results."""

import ast
import json
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def run_cells(path: Path) -> list[Any]:
    """The value of each code cell's last expression, with all cells in one namespace, as in a notebook."""
    namespace: dict[str, Any] = {}
    values: list[Any] = []
    for cell in json.loads(path.read_text())["cells"]:
        if cell["cell_type"] == "code":
            *body, last = ast.parse("".join(cell["source"])).body
            assert isinstance(last, ast.Expr)
            shown = ast.fix_missing_locations(ast.Assign([ast.Name("_", ast.Store())], last.value))
            exec(compile(ast.Module(body=[*body, shown], type_ignores=[]), "cell", "exec"), namespace)
            values.append(namespace["_"])
    return values


@pytest.mark.release
def test_the_notebook_runs(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(ROOT)
    history, difference, found = run_cells(ROOT / "examples" / "notebook" / "hospitals.ipynb")
    assert "<svg" in history._repr_html_() and 0 < difference < 0.05
    assert list(found) == ["mu = 0", "mu = 0.1", "mu = 1.0"] and min(found.values()) > 0.6
