"""The ways to name the algorithms of a comparison."""

from pathlib import Path
from typing import Any

import pytest

from murmur.aggregation.strategies import median
from murmur.algorithms.feddyn import FedDyn
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import Strategy
from murmur.simulation.search.candidates import make_candidates
from murmur.simulation.search.experiment import Trial

FEDPROX = Strategy(name="fedprox", mu=0.3, server_lr=0.5)


def test_names_replace_the_recipes_algorithm_and_keep_its_server() -> None:
    candidates = make_candidates(["fedavg", "fedprox", "fedprox:mu=0.01,train.lr=0.2"], FEDPROX)
    strategies = [candidate.resolved_strategy for candidate in candidates]
    assert [(s.name, s.mu, s.server_lr) for s in strategies] == [
        ("fedavg", 0, 0.5),
        ("fedprox", 0.3, 0.5),
        ("fedprox", 0.01, 0.5),
    ]
    assert candidates[2].settings == {"mu": 0.01, "train.lr": 0.2}


def test_a_dict_names_objects_and_strategies() -> None:
    own, robust = make_candidates({"Ours": (FedDyn(alpha=0.2), {"train.lr": 0.05}), "Median": median()}, Strategy())
    assert (own.name, own.settings) == ("Ours", {"alpha": 0.2, "train.lr": 0.05})
    assert (robust.name, robust.settings) == ("Median", {"combine": "median"})


def test_an_edited_file_is_another_trial(tmp_path: Path) -> None:
    def key(rate: float) -> str:
        step = f"    def step(self, server, mean):\n        server.model = server.model + mean * {rate}\n"
        (tmp_path / "mine.py").write_text(f"from murmur import Algorithm\nclass Mine(Algorithm):\n{step}")
        return Trial.of(make_candidates([f"{tmp_path}/mine.py:Mine"], Strategy())[0], 0).key

    assert key(0.5) == key(0.5) != key(0.25)


@pytest.mark.parametrize(
    ("choices", "message"),
    [
        ("fedavg", "in a list"),
        ([], "in a list"),
        (["fedvag"], "no algorithm 'fedvag'.* fedavg"),
        (["fedprox:nu=1"], "no option 'nu'"),
        (["fedprox:mu=1,2"], "'2' is not option=value"),
        ([FedDyn], "give a name, or an object"),
        ([FedDyn(alpha=1), FedDyn(alpha=2)], "two algorithms are called FedDyn"),
        ([("fedavg", {"rounds": 3})], "rounds can't differ"),
        ({"two\nlines": "fedavg"}, "use one line"),
    ],
)
def test_mistakes_are_refused(choices: Any, message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make_candidates(choices, Strategy())
