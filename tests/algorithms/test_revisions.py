"""The results of an included algorithm or analysis change only together with its revision.

results.json has checksums of the tensors and results that each one gives on made-up data. After you raise a revision
or add an algorithm, record them with `python -m tests.algorithms.test_revisions`. It changes no other entry.
"""

import json
import random
from collections.abc import Iterator, Mapping
from contextlib import chdir, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from murmur import Algorithm, Server, Tensors
from murmur.aggregation.algorithm.installed import installed, make
from murmur.aggregation.algorithm.revisions import REVISIONS
from murmur.aggregation.strategies import fedavgm
from murmur.engine.shared.summands import Summand
from murmur.engine.shared.sums import Sums
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions
from murmur.rounds.algorithms import check_server_optimizer
from murmur.simulation import from_arrays, simulate
from murmur.simulation.partitioning import by_group
from murmur.studies.site import StudySite
from murmur.tables.study import load_study
from tests.studies.describing import describe
from tests.studies.evaluating import evaluate

pytestmark = pytest.mark.slow

RESULTS = Path(__file__).with_name("results.json")
OPTIONS: dict[str, list[dict[str, Any]]] = {  # one run for each; by default one run with the default options
    "alternating_lora": [{"first": "0.*", "second": "2.*"}],
    "fedadam": [{}, {"bias_correction": False}],
    "decaying_rate": [{"halve_every": 1}],
    "fedrep": [{"head": "2.*"}],
    "power_of_choice": [{"candidates": 3, "chosen": 2}],
    "study.regression": [
        {"family": "logistic", "formula": "ill ~ age + crp + ward"},
        {"family": "linear", "formula": "crp ~ age + ward"},
        {"family": "poisson", "formula": "visits ~ age + ward"},
        {"family": "cox", "formula": "ill ~ age + crp"},
    ],
    "study.survival": [{"formula": "Surv(days, ill) ~ ward", "event": "yes", "where": "age > 30"}],
    "study.table": [{"by": "ward", "columns": '["crp", "ill"]', "where": "age > 30"}],
    "study.curves": [{"rounds": 2}],
    "study.network": [{"rounds": 2, "hidden": 4}],
    "study.trees": [{"rounds": 1, "together": 2, "depth": 2}],
}
STUDY = """
name = "made"
outcome = "ill"
time = "days"
event = "ill"
[columns]
age = { type = "whole", range = [0, 120] }
crp = { range = [0, 100] }
ward = { categories = ["a", "b"] }
visits = { type = "whole", range = [0, 20] }
days = { type = "whole", unit = "days", range = [0, 1000] }
ill = { type = "yes/no" }
"""


@pytest.mark.parametrize("name", REVISIONS)
def test_results_change_only_with_the_revision(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    recorded = json.loads(RESULTS.read_text()).get(name, {})
    assert recorded.get("revision") == REVISIONS[name], "run: python -m tests.algorithms.test_revisions"
    now = checksums(name)
    for key, expected in recorded["checksums"].items():
        assert now.get(key) == pytest.approx(expected, rel=1e-4, abs=1e-5), (
            f"{key} of {name} has changed. If intended, raise its revision in aggregation/algorithm/revisions.py"
        )


def checksums(name: str) -> dict[str, float]:
    """By run and tensor or result field: a sum in which each value has another weight. Writes to the current folder."""
    sums: dict[str, float] = {}
    for run, options in enumerate(OPTIONS.get(name, [{}])):
        compute = analysed if name.startswith("study.") else boosted if name == "fedxgb" else trained
        compute = evaluated if name.startswith("model.") else compute
        compute = described if name == "model.scans" else compute
        compute = shared_sums if name == "model.shared" else compute
        for key, tensor in compute(name, options).items():
            is_json = key in ("result", "trees_json")
            fields = json.loads(tensor.numpy().tobytes()) if is_json else {"": tensor.double().tolist()}
            for field, value in fields.items():
                values = np.arcsinh([*numbers(value)])  # so that no large value hides the others
                if len(values) and key not in ("dictionary", "unique"):
                    sums[f"{run}/{key}/{field}".rstrip("/")] = float(values @ (2 + np.cos(np.arange(len(values)))))
    return sums


def numbers(value: Any) -> Iterator[float]:
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from numbers(item)
    elif isinstance(value, int | float) and np.isfinite(value):
        yield value


def as_written(name: str, options: Mapping[str, Any]) -> Algorithm:
    """A subclass, which no fast version replaces. test_included.py compares the two."""
    return type("AsWritten", (type(make(installed({})[name], {})),), {"__module__": __name__})(**options)


def trained(name: str, options: Mapping[str, Any]) -> Mapping[str, Tensor]:
    def model() -> nn.Module:
        module = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))
        nn.utils.vector_to_parameters(torch.arange(26.0).sin() / 2, module.parameters())
        return module

    x = (torch.arange(300.0).reshape(100, 3) ** 2 % 17 - 8) / 4
    y = (x[:, 0] > x[:, 1]).long()
    save_file({"x": x, "y": y}, "validation.safetensors")
    clients = from_arrays(x, y, model, by=by_group(np.repeat(list("abcd"), [10, 20, 30, 40])), test=0.2)
    train = {"lr": 0.1, "batch_size": 8, "optimizer_options": {"momentum": 0.5}}
    algorithm = as_written(name, options)
    rounds = 3 // (1 + algorithm.measuring_rounds)  # at most three, including those that only measure
    settings: dict[str, Any] = {"rounds": rounds, "seed": 1, "backend": "sequential"}
    with suppress(OperatorError):  # it has its own server step
        check_server_optimizer(algorithm, fedavgm(0.5))
        settings["strategy"] = fedavgm(0.5)
    history = simulate(clients, algorithm=algorithm, train=train, **settings)
    return {**history.state_dict(), "loss": torch.tensor(history.final["loss"])}  # the loss shows personal models


def analysed(name: str, options: Mapping[str, Any]) -> Mapping[str, Tensor]:
    Path("made.toml").write_text(STUDY)
    draw = random.Random(1).random  # the only method whose sequence Python guarantees
    for site in range(3):
        lines = ["age,crp,ward,visits,days,ill"]
        for row in range(150):
            age, crp, visits, days = 20 + int(70 * draw()), round(100 * draw(), 1), int(6 * draw()), int(9 * draw())
            lines.append(f"{age},{crp},{'ab'[row % 2]},{visits},{100 * days + 50},{int(age + crp > 220 * draw())}")
        Path(f"{site}.csv").write_text("\n".join(lines))
        Path(f"{site}.toml").write_text(f'study = "made.toml"\ntable = "{site}.csv"\n')
    study = load_study(Path("made.toml"))
    analysis = as_written(name, {"study": study.sha256, "dictionary": json.dumps(study.values), **options})
    sites = {f"site-{site}": StudySite(Path(f"{site}.toml")) for site in range(3)}
    version = simulate(sites, algorithm=analysis, rounds=40, seed=1).state_dict()
    assert "result" in version
    return version


def evaluated(name: str, options: Mapping[str, Any]) -> Mapping[str, Tensor]:
    rows = np.arange(300.0)
    logits, labels = 2 * np.sin(rows), np.sin(rows) + np.cos(rows**2) > 0
    sites = {site: [Predictions.of("binary", logits[at::3], labels[at::3])] for at, site in enumerate("abc")}
    text = evaluate(sites, sharing="abc").model_dump_json()
    return {"result": torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)}


def described(name: str, options: Mapping[str, Any]) -> Mapping[str, Tensor]:
    return describe(torch.arange(480.0).reshape(3, 20, 8).sin().exp())


def shared_sums(name: str, options: Mapping[str, Any]) -> Mapping[str, Tensor]:
    """All that one site adds for a range, a median and a count of names."""
    sent: dict[str, Tensor] = {}

    def add(numbers, _):
        sent[str(len(sent))] = torch.from_numpy(np.append(numbers, Summand("x", 1, numbers).header()))
        return numbers

    sums = Sums(add, min_people=5)
    table = np.arange(32.0).reshape(16, 2)
    sums.extremes(table)
    sums.quantiles(table, [0.5])
    sums.counts([{"a": 5, "b": 4}])
    return sent


def boosted(name: str, options: Mapping[str, Any]) -> Mapping[str, Tensor]:
    """The server's step for two sites with one tree each."""

    def update(split: float) -> Tensors:
        trees = [{"id": 0, "split_conditions": [split]}]
        forest = {"trees": trees, "tree_info": [0], "iteration_indptr": [0, 1], "gbtree_model_param": {}}
        text = json.dumps({"learner": {"gradient_booster": {"model": forest}}}).ljust(400)
        return Tensors(trees=torch.frombuffer(bytearray(text.encode()), dtype=torch.int32))

    model, updates = Tensors({"0": torch.zeros(0, dtype=torch.uint8)}), {"a": update(0.5), "b": update(2.0)}
    server = Server(model=model, round=1, clients=("a", "b"), updates=updates, rng=random.Random(0))
    as_written(name, options).step(server, Tensors())
    return {"trees_json": server.model["0"]}


if __name__ == "__main__":
    results = json.loads(RESULTS.read_text())
    for included, revision in REVISIONS.items():
        if results.get(included, {}).get("revision") != revision:
            with TemporaryDirectory() as folder, chdir(folder):
                results[included] = {"revision": revision, "checksums": checksums(included)}
    RESULTS.write_text(json.dumps(results, indent=1, sort_keys=True) + "\n")
