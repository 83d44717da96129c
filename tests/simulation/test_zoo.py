"""Every ordinary task gives the model of a plain FedAvg loop, or is refused with a remedy."""

import copy
import math
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset, default_collate

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model import side_effects
from murmur.engine.model.files import initial_model, tensor_bytes
from murmur.engine.task.job import Job
from murmur.engine.training import evaluation
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import write_chunks
from murmur.simulation import simulate
from murmur.simulation.backends import sequential
from murmur.simulation.backends.batched import kernel_choice
from murmur.simulation.history import History

from . import zoo
from .zoo import (
    EPOCHS,
    LR,
    ROUNDS,
    SIZES,
    ZOO,
    Case,
    DeepState,
    MaxNorm,
    Net,
    Noisy,
    Site,
    WarmUp,
    dice,
    fedavg,
    layers,
    linear,
    masks,
    sites,
    twice,
    weighted_mean,
)

pytestmark = pytest.mark.slow

# "auto" trains clients together if it can, "sequential" in memory, and in masked rounds they take turns with a model.
WAYS: dict[str, Any] = {"auto": {}, "sequential": {"backend": "sequential"}, "masked": {"secure": "ideal"}}
TRAINABLE = [name for name, case in ZOO.items() if not case.refusal]


@pytest.fixture
def shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets these small simulations try the shortcuts of large ones."""
    monkeypatch.setattr(sequential, "FEW_JOBS", 0)
    monkeypatch.setattr(sequential, "FEW_CLIENTS", 0)
    monkeypatch.setattr(kernel_choice, "MIN_STEPS", 0)


def simulated(case: Case, tasks: list[Any], **how: Any) -> History:
    how = {"strategy": Strategy()} | how  # the plain loop is FedAvg
    return simulate(tasks, rounds=ROUNDS, seed=0, train={"lr": LR, "epochs": EPOCHS} | case.train, **how)


def assert_same_weights(actual: dict[str, Tensor], state: dict[str, Tensor]) -> None:
    for name, tensor in actual.items():
        expected = torch.view_as_real(state[name]) if state[name].is_complex() else state[name]
        torch.testing.assert_close(tensor, expected, rtol=1e-4, atol=1e-5, msg=lambda text, n=name: f"{n}: {text}")


def assert_equals_script(case: Case, **how: Any) -> None:
    state, loss = fedavg(case)
    history = simulated(case, sites(case), **how)
    assert "device" not in history.unsuited  # "auto" would hide a tensor on the wrong device
    assert_same_weights(history.state_dict(), state)
    counts_examples = getattr(case.criterion, "weight", None) is None  # else sites count by weight
    if "data" not in case.members and counts_examples and case.same_test_loss:
        assert history.final["loss"] == pytest.approx(loss, rel=1e-4)


def assert_equals_script_or_is_refused(case: Case, **how: Any) -> None:
    if not case.refusal:
        return assert_equals_script(case, **how)
    with pytest.raises(OperatorError, match=case.refusal):
        simulated(case, sites(case), **how)
    return None


@pytest.mark.matrix(at_most=3)
@pytest.mark.also_on_gpu(in_set="release")
@pytest.mark.parametrize("name", ZOO)
def test_task_equals_a_plain_loop_or_is_refused(name: str) -> None:
    assert_equals_script_or_is_refused(ZOO[name], backend="sequential")


@pytest.mark.matrix(at_most=2)
@pytest.mark.also_on_gpu(in_set="release")
@pytest.mark.usefixtures("shortcuts")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ZOO)
def test_shortcuts_equal_a_plain_loop_too(name: str, way: str) -> None:
    assert_equals_script_or_is_refused(ZOO[name], **WAYS[way])


@pytest.fixture(scope="module")
def trainers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Trainer]]:
    with ExitStack() as stack:
        started = [
            Trainer(f"{zoo.__file__}:site", {"number": number}, workdir=tmp_path_factory.mktemp("site"))
            for number in range(len(SIZES))
        ]
        yield [stack.enter_context(closing(trainer)) for trainer in started]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("name", ZOO)
def test_three_rounds_in_the_trainers_of_agents_equal_a_plain_loop_or_are_refused(
    name: str, trainers: list[Trainer], tmp_path: Path
) -> None:
    case = ZOO[name]
    version, update = tmp_path / "version", tmp_path / "update"
    train = Train(**{"lr": LR, "epochs": EPOCHS} | case.train)
    job = Job(
        id="job",
        kind="train",
        model=version,
        update=update,
        train=train,
        mu=0.0,
        metrics=("loss",),
        seed=0,
        round=1,
        client="",
        task_options={"entry": name},
    )

    def run_rounds() -> dict[str, Tensor]:
        layout = initial_model(sites(case)[0], 0, version)
        for round in (1, 2, 3):
            updates = []
            for number, trainer in enumerate(trainers):
                trainer.run(replace(job, round=round, client=f"client-{number}"))
                updates.append(load_file(update))
            mean = weighted_mean(updates)
            weights = {name: tensor.clone() for name, tensor in load_file(version).items()}
            for tensor_name, change in mean.items():
                weights[tensor_name] += change.to(weights[tensor_name].dtype)
            with version.open("wb") as file:
                chunks = (chunk for spec in layout.tensors for chunk in tensor_bytes(weights[spec.name]))
                write_chunks(file, layout, chunks)
        return weights

    if case.refusal:
        with pytest.raises(OperatorError, match=case.refusal):
            run_rounds()
    else:
        assert_same_weights(run_rounds(), fedavg(case, rounds=3)[0])


def with_test_data(case: Case, test: str) -> list[Any]:
    """The case's sites, with "other" test rows, or with "none"."""
    own_data = case.members.get("data", Site.data)

    def data(task: Any, split: str) -> Any:
        if split == "train":
            return own_data(task, split)
        other = copy.copy(task)
        other.x, other.y = torch.cat([1 - task.x, task.x / 2]), torch.cat([1 - task.y, 1 - task.y])
        return own_data(other, split) if test == "other" else None

    return sites(replace(case, members=case.members | {"data": data}))


@pytest.mark.release
@pytest.mark.parametrize("name", TRAINABLE)
def test_other_test_rows_or_none_give_the_same_bits(name: str) -> None:
    case = ZOO[name]
    expected = simulated(case, sites(case)).state_dict()
    for test in ("other", "none"):
        actual = simulated(case, with_test_data(case, test)).state_dict()
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)


PLAIN_LAYERS = [linear, nn.Tanh, nn.PReLU, lambda: nn.LayerNorm(4), lambda: linear().requires_grad_(False)]
PLAIN_LOSSES = ["linear", "class weights", "soft labels", "positive weight", "dice"]
# These keep state, replace storage or draw random numbers.
ACTIVE_LAYERS = [MaxNorm, WarmUp, DeepState, *(partial(Noisy, source) for source in ("torch", "python", "own"))]
ACTIVE_LOSSES = ["criterion with a plain tensor", "criterion with a schedule", "random criterion", "state in the task"]


@pytest.mark.release
@pytest.mark.also_on_gpu
@given(
    st.lists(st.sampled_from(PLAIN_LAYERS), max_size=3),
    st.sampled_from([*PLAIN_LOSSES, "criterion with a plain tensor"]),
    st.sampled_from([default_collate, twice]),
    st.sampled_from([0, 1, 4]),
    st.sampled_from([*WAYS]),
)
@settings(max_examples=15, derandomize=True, deadline=None)
def test_combinations_equal_a_plain_loop(parts: list[Any], loss: str, collate: Any, micro_batch: int, way: str) -> None:
    members = {"collate": staticmethod(twice)} if collate is twice else {}
    case = replace(ZOO[loss], model=layers(*parts), batch=collate, members=members, train={"micro_batch": micro_batch})
    assert_equals_script(case, **WAYS[way])


@pytest.mark.release
@pytest.mark.also_on_gpu(in_set="release")
@pytest.mark.usefixtures("shortcuts")
@given(
    st.lists(st.sampled_from(PLAIN_LAYERS + ACTIVE_LAYERS), min_size=1, max_size=3),
    st.sampled_from(PLAIN_LOSSES + ACTIVE_LOSSES),
    st.sampled_from([*WAYS]),
)
@settings(max_examples=40, derandomize=True, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_combinations_with_state_and_randomness_equal_a_plain_loop(parts: list[Any], loss: str, way: str) -> None:
    assert_equals_script(replace(ZOO[loss], model=layers(*parts), same_test_loss=False), **WAYS[way])


@pytest.mark.release
def test_test_examples_may_differ_in_shape() -> None:
    def data(task: Any, split: str) -> Any:
        return [(task.x[: 2 if split == "train" else 1 + n], task.x[n, :2].sigmoid()) for n in range(len(task.x))]

    case = Case(lambda _: Net(lambda net, x: net.head(x.mean(1))), dice, members={"data": data})
    losses = [dice(task.model()(x[None]), y[None]).item() for task in sites(case) for x, y in task.data("test")]
    assert simulate(sites(case), rounds=1).versions[0]["loss"] == pytest.approx(sum(losses) / len(losses))


def test_a_large_model_is_not_copied_for_evaluation_and_must_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(side_effects, "SMALL", 0)
    assert_equals_script(ZOO["embedding with max_norm"])
    with pytest.raises(OperatorError, match=r"evaluation changed 'head\.bias'.*self\.training"):
        simulate(sites(ZOO["adaptation to test data"]), rounds=1)


def test_a_tasks_own_evaluation_leaves_no_trace() -> None:
    def evaluate(task: Any, context: Any) -> Any:
        context.model.bias.add_(task.x.mean())
        return {}

    assert_equals_script(Case(members={"evaluate": evaluate, "data": Site.data}))


def test_extra_state_follows_the_mean_with_any_server_optimizer() -> None:
    history = simulate(sites(ZOO["extra state"]), rounds=2, strategy=Strategy(server="Adam", server_lr=0.01))
    assert history.state_dict()["_extra_state"].item() == pytest.approx(0.9**2)


def test_evaluation_keeps_few_outputs(monkeypatch: pytest.MonkeyPatch) -> None:
    rows: list[int] = []
    monkeypatch.setattr(evaluation, "KEPT_BYTES", 1)
    case = Case(criterion=lambda output, target: rows.append(len(target)) or dice(output, target), data=masks)
    history = simulate(sites(case), rounds=0, train={"batch_size": 2}, backend="sequential")
    assert max(rows) == 2
    losses = [len(task.x) * dice(task.model()(task.x), (task.x[:, :2] > 1).float()).item() for task in sites(case)]
    assert history.final["loss"] == pytest.approx(sum(losses) / sum(SIZES))


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("way", WAYS)
def test_scores_are_reported_over_the_sites_where_they_are_defined(way: str) -> None:
    case = Case(members={"scores": lambda task, output, target: {"site": task.number or math.nan}})
    assert simulate(sites(case), rounds=1, **WAYS[way]).final["site"] == pytest.approx((8 * 1 + 11 * 2) / 19)


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("cap", "share"), [({}, 10 / 12), ({"max_weight": 140_000}, 2 / 4)])
def test_sites_weigh_by_size_or_the_run_says_so(
    cap: dict[str, Any], share: float, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    def data(task: Any, split: str) -> Any:
        rows = (70_000, 70_000, 700_000)[task.number] if split == "train" else 1
        return TensorDataset(torch.ones(1, 1).expand(rows, 1), torch.tensor(task.number // 2.0).expand(rows, 1))

    tasks = sites(Case(lambda _: nn.Linear(1, 1, bias=False), nn.MSELoss(), members={"data": data}))
    history = simulate(tasks, strategy=Strategy(**cap), rounds=1, train={"lr": 0.5, "steps": 1}, **WAYS[way])
    assert history.state_dict()["weight"].item() == pytest.approx(share, abs=1e-6)  # each site reaches its target
    assert ("max_weight" in caplog.text) == bool(cap)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("weighting", ["examples", "uniform"])
def test_a_site_with_only_test_data_measures_and_does_not_train(weighting: Any) -> None:
    def data(task: Any, split: str) -> Any:
        return None if (task.number, split) == (2, "train") else TensorDataset(task.x, task.y)

    tasks, how = sites(Case(members={"data": data})), dict[str, Any](rounds=1, strategy=Strategy(weighting=weighting))
    history = simulate(tasks, **how)
    torch.testing.assert_close(history.state_dict(), simulate(tasks[:2], **how).state_dict())
    assert history.rounds[0].measured["loss"][1] == sum(SIZES)
    with pytest.raises(OperatorError, match="too few clients have training data"):
        simulate(tasks, secure="ideal", **how)


@pytest.mark.release
@pytest.mark.parametrize(
    "how",
    [
        {"secure": "real"},
        {"strategy": {"name": "fednova"}},
        {"strategy": {"name": "fednova"}, "backend": "processes"},
        {"secure": "ideal", "backend": "processes", "workers": 2},
    ],
)
def test_other_rounds_leave_out_a_site_with_only_test_data_until_the_final_evaluation(how: dict[str, Any]) -> None:
    def data(task: Any, split: str) -> Any:
        return TensorDataset(task.x, task.y) if split == "test" else None

    trainers, external = sites(Case()), sites(Case(members={"data": data}))[0]
    history = simulate([trainers[0], external, *trainers[1:]], rounds=2, **how)
    torch.testing.assert_close(history.state_dict(), simulate(trainers, rounds=2, **how).state_dict())
    assert [r.cohort for r in history.rounds] == [("client-0", "client-2", "client-3")] * 2
    model = external.model()
    model.load_state_dict(history.state_dict())
    losses = [len(task.x) * task.criterion(model(task.x), task.y).item() for task in (external, *trainers)]
    assert history.final["loss"] == pytest.approx(sum(losses) / (SIZES[0] + sum(SIZES)), rel=1e-4)


def test_a_recipe_sets_the_options_that_a_task_shares() -> None:
    def federation(width: int = 2, shared: Any = ("width",)) -> list[Any]:
        return sites(Case(lambda _: nn.Linear(4, width), members={"shared_options": shared}))

    recipe = Recipe(name="t", task="t", rounds=1, task_options={"width": 5})
    assert simulate(federation, recipe).state_dict()["bias"].shape == (5,)
    with pytest.raises(OperatorError, match=r"task_options\.width, which the task does not share"):
        simulate(federation, recipe, options={"shared": ()})
    with pytest.raises(OperatorError, match="give a function"):
        simulate(federation(), recipe)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:There is a performance drop")  # of torch's vmap
@pytest.mark.parametrize("name", TRAINABLE)
def test_worker_processes_equal_a_plain_loop(name: str) -> None:
    assert_equals_script(ZOO[name], backend="processes", workers=2)
