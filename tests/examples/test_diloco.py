"""DiLoCo's recipe, compared with a plain loop, and the script that measures it."""

import gzip
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import load_recipe
from murmur.simulation import simulate

pytestmark = pytest.mark.slow


@pytest.fixture
def plays(tmp_path: Path) -> str:
    path = tmp_path / "shakespeare.jsonl.gz"
    with gzip.open(path, "wt", encoding="utf-8") as file:
        file.writelines(
            json.dumps({"play": f"play {n}", "text": f"Act {n}, scène {n}. " * 20}) + "\n" for n in range(4)
        )
    return str(path)


@pytest.fixture
def measure(module: Callable[[str], ModuleType], examples: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(str(examples / "diloco"))
    monkeypatch.delitem(sys.modules, "task", raising=False)
    yield module("diloco/measure.py")
    sys.modules.pop("task", None)


@pytest.mark.release
def test_the_masked_recipe_is_diloco(measure: Any, plays: str) -> None:
    sites = measure.federation(4, plays)  # each has less than a batch of examples, so their order doesn't matter
    recipe = load_recipe(measure.RECIPE, rounds=3, train__steps=2)
    model = sites[0].model()
    model.load_state_dict(simulate(sites, recipe, rounds=0).state_dict())

    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    copies = [site.model() for site in sites]
    inner = [torch.optim.AdamW(copy.parameters(), lr=3e-3) for copy in copies]
    for _ in range(recipe.rounds):
        for site, copy, optimizer in zip(sites, copies, inner, strict=True):
            copy.load_state_dict(model.state_dict())
            inputs, targets = site.data("train").tensors
            for _ in range(recipe.train.steps):
                optimizer.zero_grad()
                site.criterion(copy(inputs), targets).backward()
                optimizer.step()
        for name, parameter in model.named_parameters():
            parameter.grad = parameter.detach() - torch.stack([copy.state_dict()[name] for copy in copies]).mean(0)
        outer.step()

    masked = simulate(sites, recipe, secure=True)
    torch.testing.assert_close(masked.state_dict(), model.state_dict(), rtol=0, atol=1e-4)


def test_the_table_has_a_row_for_each_way_to_train(measure: Any, plays: str, capsys: Any) -> None:
    measure.main([plays, "--seeds", "1", "--rounds", "0"])
    published = (measure.RECIPE.parent / "README.md").read_text()
    rows = capsys.readouterr().out.splitlines()[2:]
    assert len(rows) == 6 and all(f"|{row.split('|')[1]}|" in published for row in rows)


def test_missing_plays_are_refused(measure: Any, plays: str) -> None:
    with pytest.raises(OperatorError, match="name their file with the option data"):
        measure.federation(4, plays + ".missing")
    with pytest.raises(OperatorError, match="has 4 plays for 5 sites: use fewer clients"):
        measure.federation(5, plays)
