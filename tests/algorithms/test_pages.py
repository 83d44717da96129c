"""Each file in algorithms/ runs, and gives the same model as the engine's built-in version."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor

from murmur import Algorithm
from murmur.aggregation.strategies import fedadagrad, fedadam, fedavgm, fednova, fedprox, of_page, scaffold
from murmur.algorithms.decaying_rate import DecayingRate
from murmur.algorithms.ditto import Ditto
from murmur.algorithms.fedadagrad import FedAdagrad
from murmur.algorithms.fedadam import FedAdam
from murmur.algorithms.fedavg import FedAvg
from murmur.algorithms.fedavgm import FedAvgM
from murmur.algorithms.feddyn import FedDyn
from murmur.algorithms.fednova import FedNova
from murmur.algorithms.fedprox import FedProx
from murmur.algorithms.fedrep import FedRep
from murmur.algorithms.power_of_choice import PowerOfChoice
from murmur.algorithms.scaffold import Scaffold
from murmur.algorithms.server_validation import ServerValidation
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Strategy
from murmur.simulation import History

Run = Callable[..., History]
BUILT_IN: list[tuple[Algorithm, Strategy]] = [
    (FedProx(mu=0.5), fedprox(0.5)),
    (Scaffold(), scaffold()),
    (FedNova(), fednova()),
    (FedAvgM(lr=0.9, momentum=0.8), fedavgm(0.8, lr=0.9)),
    (FedAdam(lr=0.02), fedadam(0.02)),
    (FedAdagrad(lr=0.02), fedadagrad(0.02)),
]


def flat(history: History) -> Tensor:
    return torch.cat([t.double().flatten() for t in history.state_dict().values()])


def difference(one: History, other: History) -> float:
    """The largest difference of a parameter, relative to the largest parameter."""
    a, b = flat(one), flat(other)
    return float((a - b).abs().max() / a.abs().max())


def copied(page: Algorithm) -> Algorithm:
    """The same code in a class of the user, which the engine does not replace by its built-in version."""
    kind = type(f"My{type(page).__name__}", (type(page),), {"__module__": __name__})
    return kind(**vars(page))


def test_fedavg_is_bit_identical(run: Run) -> None:
    assert torch.equal(flat(run()), flat(run(copied(FedAvg()))))
    assert torch.equal(flat(run()), flat(run(Algorithm())))
    assert torch.equal(flat(run(secure="ideal")), flat(run(Algorithm(), secure="ideal")))


@pytest.mark.parametrize(("page", "strategy"), BUILT_IN, ids=lambda value: type(value).__name__)
def test_a_page_gives_the_model_of_the_built_in_version(run: Run, page: Algorithm, strategy: Strategy) -> None:
    before = run(strategy=strategy)
    assert difference(before, run(copied(page))) < 1e-6
    assert torch.equal(flat(before), flat(run(page)))


def test_built_in_versions_keep_the_recipes_other_settings() -> None:
    base = Strategy(weighting="uniform", max_weight=1)
    found = [of_page(page, base) for page, _ in BUILT_IN]
    assert all(strategy and strategy.weighting == "uniform" for strategy in found)
    assert of_page(copied(FedProx()), base) is None and of_page(FedDyn(), base) is None


def test_feddyn_gives_the_same_model_with_every_backend_and_nearly_so_under_masks(run: Run) -> None:
    alone = run(FedDyn(alpha=0.1), rounds=6)
    assert torch.equal(flat(alone), flat(run(FedDyn(alpha=0.1), rounds=6, backend="processes", workers=2)))
    assert run(FedDyn(), rounds=1, backend="auto").unsuited == "FedDyn does more at a site than train"
    with pytest.raises(OperatorError, match="FedDyn does more at a site than train"):
        run(FedDyn(), backend="vectorized")
    masked = run(FedDyn(alpha=0.1), rounds=6, secure="real")
    assert difference(alone, masked) < 1e-5
    assert torch.equal(flat(masked), flat(run(FedDyn(alpha=0.1), rounds=6, secure="ideal")))


@pytest.mark.parametrize("algorithm", [Ditto(), FedRep(head="2.*")], ids=lambda a: type(a).__name__)
def test_personal_models_fit_clients_with_few_classes_better(run: Run, algorithm: Algorithm) -> None:
    everyone = {"rounds": 4, "cohort": 10}
    assert run(algorithm, **everyone).final["accuracy"] > run(**everyone).final["accuracy"] + 0.1


def test_fedrep_sends_no_head(run: Run) -> None:
    before, after = run(FedRep(head="2.*"), rounds=1), run(FedRep(head="2.*"), rounds=2)
    for name, tensor in after.state_dict().items():
        assert torch.equal(tensor, before.state_dict()[name]) == name.startswith("2.")


def test_power_of_choice_trains_the_clients_with_the_highest_loss(run: Run) -> None:
    history = run(PowerOfChoice(candidates=6, chosen=2), rounds=4)
    assert [len(r.cohort) for r in history.rounds] == [6, 2, 6, 2]
    assert {*history.rounds[1].cohort} < {*history.rounds[0].cohort}
    assert history.versions[0] != history.versions[2]


@pytest.mark.parametrize("backend", ["vectorized", "processes", "auto"])
def test_a_decaying_rate_reaches_every_backend(run: Run, backend: str) -> None:
    decaying, constant = DecayingRate(lr=0.1, halve_every=1), {"lr": 0.1, "epochs": 2}
    alone = run(decaying)
    assert difference(alone, run(decaying, backend=backend)) < 1e-5
    assert difference(alone, run(train=constant)) > 1e-3


def test_the_server_takes_the_updates_that_do_best_on_its_own_data(run: Run, tmp_path: Path) -> None:
    x = torch.randn(50, 12, generator=torch.Generator().manual_seed(0))
    data = tmp_path / "validation.safetensors"
    save_file({"x": x, "y": torch.zeros(50, dtype=torch.int64)}, data)  # all rows have class 0
    zeros: list[float] = []
    for algorithm in (ServerValidation(data=str(data)), None):
        state = run(algorithm, rounds=2).state_dict()
        hidden = (x @ state["0.weight"].T + state["0.bias"]).relu()
        zeros.append(float(((hidden @ state["2.weight"].T + state["2.bias"]).argmax(1) == 0).double().mean()))
    assert zeros[0] > zeros[1]
