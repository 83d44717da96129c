"""Each file in algorithms/ runs, and gives the same model as the engine's built-in version."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from murmur import Algorithm
from murmur.aggregation.algorithm.installed import installed, make
from murmur.aggregation.strategies import fast_version, fedadagrad, fedadam, fedavgm, fednova, fedprox, scaffold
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
from murmur.protocol.recipes.rounds import Strategy
from murmur.simulation import History, from_arrays, simulate
from murmur.simulation.partitioning import iid

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
Run = Callable[..., History]
BUILT_IN: list[tuple[Algorithm, Strategy]] = [
    (FedAvg(), Strategy()),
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


def copied(algorithm: Algorithm) -> Algorithm:
    """The same code in a class of the user, which the engine does not replace by its built-in version."""
    kind = type(f"My{type(algorithm).__name__}", (type(algorithm),), {"__module__": __name__})
    return kind(**vars(algorithm))


@pytest.mark.release
def test_fedavg_is_bit_identical(run: Run) -> None:
    assert torch.equal(flat(run()), flat(run(copied(FedAvg()))))
    assert torch.equal(flat(run()), flat(run(Algorithm())))
    assert torch.equal(flat(run(secure="ideal")), flat(run(Algorithm(), secure="ideal")))


@pytest.mark.release
@pytest.mark.parametrize(("algorithm", "strategy"), BUILT_IN, ids=lambda value: type(value).__name__)
def test_an_included_class_runs_its_fast_version(run: Run, algorithm: Algorithm, strategy: Strategy) -> None:
    assert torch.equal(flat(run(strategy=strategy, rounds=2)), flat(run(algorithm, rounds=2)))


SETTINGS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "server momentum": {"strategy": fedavgm(0.9, lr=0.5, weighting="uniform")},
    "client momentum": {"train": {"lr": 0.05, "optimizer_options": {"momentum": 0.9, "nesterov": True}}},
    "decay and clipping": {"train": {"lr": 0.05, "clip_norm": 0.5, "optimizer_options": {"weight_decay": 0.1}}},
    "masks": {"secure": "ideal"},
}


@pytest.mark.release
@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize("algorithm", [one for one, _ in BUILT_IN], ids=lambda value: type(value).__name__)
@pytest.mark.also_on_gpu
def test_a_fast_version_gives_the_model_of_its_file(run: Run, algorithm: Algorithm, settings: str) -> None:
    changes = SETTINGS[settings] | {"rounds": 2}
    if isinstance(algorithm, Scaffold) and settings == "decay and clipping":
        with pytest.raises(OperatorError, match="computes the mean gradient from the update"):
            run(algorithm, **changes)
    elif isinstance(algorithm, FedAvgM | FedAdam | FedAdagrad) and settings == "server momentum":
        with pytest.raises(OperatorError, match="has its own server step"):
            run(copied(algorithm), **changes)
        written = run(copied(algorithm), strategy=Strategy(weighting="uniform"), rounds=2)
        assert difference(run(algorithm, **changes), written) < 1e-5
    else:
        assert difference(run(algorithm, **changes), run(copied(algorithm), **changes)) < 1e-5


class TwoHeads(nn.Module):
    """Each batch uses one of the heads."""

    def __init__(self) -> None:
        super().__init__()
        self.heads = nn.ModuleList([nn.Linear(3, 2), nn.Linear(3, 2)])

    def forward(self, x: Tensor) -> Tensor:
        return self.heads[int(x[0, 0] > 0)](x)


@pytest.mark.release
def test_fedprox_also_pulls_parameters_that_a_batch_does_not_use() -> None:
    x = torch.randn(120, 3, generator=torch.Generator().manual_seed(0))
    clients = from_arrays(x, (x[:, 1] > 0).long(), TwoHeads, by=iid(120, 3), test=0.2)
    fast, written = (
        simulate(clients, algorithm=one, rounds=2, backend="sequential", train={"lr": 0.2, "batch_size": 4})
        for one in (FedProx(mu=1.0), copied(FedProx(mu=1.0)))
    )
    assert difference(fast, written) < 1e-6


@pytest.mark.parametrize("name", [name for name in installed({}) if "." not in name])
def test_a_file_explains_its_options_and_names_its_fast_version(name: str) -> None:
    file = installed({})[name]
    docstring, options = Path(file).read_text().split('"""')[1], vars(make(file, {}))
    fast = f"`strategies.{name}`" if fast_version(name, options, Strategy()) else "none"
    assert f"Fast version: {fast}" in docstring
    explained = {option for line in docstring.splitlines() for option in line.strip().split(": ")[0].split(", ")}
    assert options.keys() <= explained
    reference = (ROOT / "docs" / "reference" / "algorithms.md").read_text()
    row = next(line for line in reference.splitlines() if f"| `{name}` |" in line)
    assert all(f"`{option}" in row for option in options)
    assert ("| yes |" in row) == (make(file, {}).sees == "sum")
    assert ("Python" in row) == (fast != "none")
    assert ("recipe and Python" in row) == (not Strategy(name=name).custom)


@pytest.mark.release
def test_an_algorithm_replaces_the_recipes(run: Run) -> None:
    for algorithm, strategy in [(FedAdam(), Strategy(name="feddyn")), (FedAvg(), fedprox(1)), (FedDyn(), fedprox(1))]:
        assert torch.equal(flat(run(algorithm, rounds=1)), flat(run(algorithm, strategy=strategy, rounds=1)))


@pytest.mark.release
def test_a_server_step_never_drops_the_recipes_local_training(run: Run) -> None:
    strategy = run(FedAdam(), strategy=fedprox(0.5), rounds=1).recipe.strategy
    assert (strategy.mu, strategy.server) == (0.5, "Adam")
    with pytest.raises(OperatorError, match=r'DecayingRate can.t be combined with strategy.name = "scaffold"'):
        run(DecayingRate(), strategy=scaffold())


@pytest.mark.release
def test_fedadam_without_bias_correction_takes_the_papers_first_step(run: Run) -> None:
    start, plain = flat(run(rounds=1, strategy=Strategy(server_lr=1e-30))), flat(run(rounds=1))
    mean = plain - start
    expected = start + 0.02 * 0.1 * mean / (0.1 * mean.abs() + 1e-3)  # 1 - beta1 = sqrt(1 - beta2) = 0.1
    for how in (
        {"algorithm": FedAdam(0.02, bias_correction=False)},
        {"strategy": fedadam(0.02, bias_correction=False)},
    ):
        assert torch.allclose(flat(run(rounds=1, **how)), expected, atol=1e-6)


@pytest.mark.release
def test_feddyn_gives_the_same_model_with_every_backend_and_nearly_so_under_masks(run: Run) -> None:
    alone = run(FedDyn(alpha=0.1), rounds=6)
    assert torch.equal(flat(alone), flat(run(FedDyn(alpha=0.1), rounds=6, backend="processes", workers=2)))
    assert run(FedDyn(), rounds=1, backend="auto").unsuited == "FedDyn does more at a site than train"
    with pytest.raises(OperatorError, match="FedDyn does more at a site than train"):
        run(FedDyn(), backend="vectorized")
    masked = run(FedDyn(alpha=0.1), rounds=6, secure="real")
    assert difference(alone, masked) < 1e-5
    assert torch.equal(flat(masked), flat(run(FedDyn(alpha=0.1), rounds=6, secure="ideal")))


@pytest.mark.release
@pytest.mark.parametrize("algorithm", [Ditto(), FedRep(head="2.*")], ids=lambda a: type(a).__name__)
@pytest.mark.also_on_gpu
def test_personal_models_fit_clients_with_few_classes_better(run: Run, algorithm: Algorithm) -> None:
    everyone = {"rounds": 4, "cohort": 10}
    assert run(algorithm, **everyone).final["accuracy"] > run(**everyone).final["accuracy"] + 0.1


@pytest.mark.release
def test_fedrep_sends_no_head(run: Run) -> None:
    before, after = run(FedRep(head="2.*"), rounds=1), run(FedRep(head="2.*"), rounds=2)
    for name, tensor in after.state_dict().items():
        assert torch.equal(tensor, before.state_dict()[name]) == name.startswith("2.")


@pytest.mark.release
@pytest.mark.also_on_gpu
def test_power_of_choice_measures_everyone_once_and_then_only_candidates(run: Run) -> None:
    history = run(PowerOfChoice(candidates=6, chosen=2), rounds=2)
    assert [len(r.cohort) for r in history.rounds] == [10, 2, 6, 2]
    assert {*history.rounds[3].cohort} < {*history.rounds[2].cohort}
    assert history.versions[0] != history.versions[2]


@pytest.mark.release
@pytest.mark.parametrize("backend", ["vectorized", "processes", "auto"])
def test_a_decaying_rate_reaches_every_backend(run: Run, backend: str) -> None:
    decaying, constant = DecayingRate(lr=0.1, halve_every=1), {"lr": 0.1, "epochs": 2}
    alone = run(decaying)
    assert difference(alone, run(decaying, backend=backend)) < 1e-5
    assert difference(alone, run(train=constant)) > 1e-3


@pytest.mark.release
@pytest.mark.also_on_gpu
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


def test_a_server_optimizer_that_would_be_ignored_is_refused(run: Run) -> None:
    with pytest.raises(OperatorError, match=r"leave out server_lr, and use strategy.options \(lr, momentum\)"):
        run(strategy=Strategy(name="fedavgm", server_lr=0.5))
    assert run(strategy=Strategy(name="decaying_rate", server_lr=0.5), rounds=1).recipe.strategy.server_lr == 0.5


def move_later(server: Any, mean: Any) -> None:
    if server.round > 1:
        server.move(mean)


@pytest.mark.release
def test_a_server_optimizer_is_also_refused_if_a_users_algorithm_ignores_it(run: Run) -> None:
    class Adds(Algorithm):
        def step(self, server: Any, mean: Any) -> None:
            server.model = server.model + mean

    class Inherits(Algorithm):
        def step(self, server: Any, mean: Any) -> None:
            super().step(server, mean * 0.5)

    class Delegates(Algorithm):
        def step(self, server: Any, mean: Any) -> None:
            move_later(server, mean)

    with pytest.raises(OperatorError, match=r"leave out server_lr, .* call server\.move"):
        run(Adds(), strategy=Strategy(server_lr=0.5))
    for algorithm in (Inherits(), Delegates()):
        assert run(algorithm, strategy=Strategy(server_lr=0.5), rounds=1).recipe.strategy.server_lr == 0.5
