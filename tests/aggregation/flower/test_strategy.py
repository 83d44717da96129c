"""Flower strategies as the server's step: found by name, tested before a run, with state between rounds."""

import importlib.metadata
import math
import os
import tracemalloc
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

from flwr.serverapp.strategy import FedAdam, FedAvg

from murmur.aggregation.flower import installed as flowers
from murmur.aggregation.flower import probe
from murmur.aggregation.flower.installed import build, names
from murmur.aggregation.flower.replies import Reply, reply_from_file, reply_from_mean
from murmur.aggregation.flower.state import read_state, write_state
from murmur.aggregation.flower.strategy import flower_step
from murmur.aggregation.server import server_step
from murmur.aggregation.strategies import fedadam, fedavg, fedavgm, flower
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import Layout, TensorSpec, map_file, write_file
from murmur.protocol.wire import to_bf16

LAYOUT = Layout((TensorSpec("b", "F32", ()), TensorSpec("w", "F32", (2, 3))))
BATCH_NORM = Layout(
    (
        TensorSpec("counter", "I64", ()),
        TensorSpec("mean", "F32", (2,)),
        TensorSpec("w", "F32", (2,)),
        TensorSpec("mask", "BOOL", (2,)),
    ),
    buffers=frozenset({"counter", "mean", "mask"}),
)
KEPT = {"counter": np.int64(5), "mask": np.array([True, False])}
Arrays = Mapping[str, Any]


def recipe(make: str | Callable[..., Any], options: Mapping[str, Any] | None = None, **values: Any) -> Recipe:
    strategy = flower(make, **(options or {}))
    settings = strategy.model_dump() | values.get("strategy", {})
    found = parse_recipe({"name": "t", "task": "t"} | values | {"strategy": settings})
    return found.model_copy(update={"strategy": found.strategy.with_given(strategy.given)})


def find(recipe: Recipe, layout: Layout = LAYOUT) -> probe.ProbeResult:
    return probe.probe_strategy(recipe, layout)


def check_flower(recipe: Recipe) -> None:
    probe.check_flower(recipe, LAYOUT)


class Rounds:
    """Consecutive server steps, each reading files like after a restart."""

    def __init__(self, folder: Path, layout: Layout, start: Arrays) -> None:
        self.folder, self.layout, self.n = folder, layout, 0
        self.version, self.state = folder / "version-0", None
        write_file(self.version, {name: np.asarray(a) for name, a in start.items()}, layout)

    def step(self, strategy: Strategy, mean: Arrays, replies: list[Reply] | None = None) -> dict[str, Any]:
        self.n += 1
        version, state = self.folder / f"version-{self.n}", self.folder / f"state-{self.n}"
        moved = self.version, self.layout, mean
        if strategy.flower:
            given = replies if replies is not None else [reply_from_mean(mean, {})]
            kept = flower_step(*moved, given, strategy, self.state, version, state, round=self.n)
        else:
            kept = server_step(*moved, strategy, self.state, version, state)
        self.version, self.state = version, state if kept else None
        return map_file(version, self.layout)


def means(rounds: int = 3) -> list[dict[str, Any]]:
    rng = np.random.default_rng(7)
    return [{t.name: np.asarray(0.1 * rng.normal(size=t.shape)) for t in LAYOUT.tensors} for _ in range(rounds)]


def apart(one: Arrays, other: Arrays) -> float:
    return max(float(np.abs(one[name] - other[name]).max()) for name in one)


ZEROS = {"b": np.float32(0), "w": np.zeros((2, 3), np.float32)}


# Results of Flower's strategies


@pytest.mark.parametrize(
    ("ours", "theirs", "near"),
    [
        (fedavg(), flower("fedavg"), 1e-7),
        (fedavgm(0.9, 0.5), flower("fedavgm", server_momentum=0.9, server_learning_rate=0.5), 1e-7),
        (
            Strategy(server="Adagrad", server_lr=0.1, server_options={"eps": 1e-3}),
            flower("fedadagrad", eta=0.1, tau=1e-3),
            1e-6,
        ),
    ],
)
def test_flower_strategies_give_the_same_versions_as_murmurs(
    tmp_path: Path, ours: Strategy, theirs: Strategy, near: float
) -> None:
    (tmp_path / "theirs").mkdir()
    one, other = Rounds(tmp_path, LAYOUT, ZEROS), Rounds(tmp_path / "theirs", LAYOUT, ZEROS)
    for mean in means():
        assert apart(one.step(ours, mean), other.step(theirs, mean)) < near


def test_flowers_fedadam_equals_murmurs_with_the_next_rounds_learning_rate(tmp_path: Path) -> None:
    """Flower's bias correction is one round ahead; tau, which it does not correct, is almost zero here."""

    def correction(t: int) -> float:
        return math.sqrt(1 - 0.99**t) / (1 - 0.9**t)

    (tmp_path / "theirs").mkdir()
    one, other = Rounds(tmp_path, LAYOUT, ZEROS), Rounds(tmp_path / "theirs", LAYOUT, ZEROS)
    for t, mean in enumerate(means(), 1):
        rate = 0.1 * correction(t + 1) / correction(t)
        ours = one.step(fedadam(rate, tau=1e-12), mean)
        theirs = other.step(flower("fedadam", eta=0.1, beta_1=0.9, beta_2=0.99, tau=1e-12), mean)
        assert apart(ours, theirs) < 1e-6


def test_fedyogi_steps_as_published(tmp_path: Path) -> None:
    """Reddi et al. 2021, algorithm 2, with moments that start at zero as in Flower."""
    run, m, v, w = Rounds(tmp_path, LAYOUT, ZEROS), 0.0, 0.0, 0.0
    for delta in (0.5, -0.1, 0.02):
        m = 0.9 * m + 0.1 * delta
        v = v - 0.01 * delta**2 * np.sign(v - delta**2)
        w = w + 0.1 * m / (math.sqrt(v) + 1e-3)
        new = run.step(flower("fedyogi", eta=0.1), {"b": np.asarray(delta), "w": np.full((2, 3), delta)})
        assert float(new["b"]) == pytest.approx(w, rel=1e-5)
        assert new["w"].ravel().tolist() == pytest.approx([w] * 6, rel=1e-5)


def test_a_strategy_that_needs_the_mean_moves_parameters_and_the_mean_moves_the_rest(tmp_path: Path) -> None:
    start = {"w": np.float32([1, 2]), "mean": np.float32([3, 4]), **KEPT}
    mean = {"w": np.array([0.5, -0.5]), "mean": np.array([1.0, 1.0]), "counter": np.asarray(7)}
    halved = flower("fedavgm", server_learning_rate=0.5)
    new = Rounds(tmp_path, BATCH_NORM, start).step(halved, mean)
    assert new["w"].tolist() == [1.25, 1.75]
    assert (new["mean"].tolist(), int(new["counter"]), new["mask"].tolist()) == ([4, 5], 12, [True, False])


def test_a_strategy_that_needs_individual_updates_gets_all_their_tensors(tmp_path: Path) -> None:
    start = {"w": np.float32([1, 1]), "mean": np.float32([0, 0]), **KEPT}
    wire, replies = BATCH_NORM.update("bf16"), list[Reply]()
    for k, (moved, steps) in enumerate([(1.0, 1), (2.0, 2), (4.0, 3), (64.0, 90)]):  # all are exact in bfloat16
        values = to_bf16(np.full(2, moved, np.float32))
        write_file(tmp_path / f"c{k}", {"w": values, "mean": values, "counter": np.asarray(steps)}, wire)
        replies.append(reply_from_file(f"c{k}", tmp_path / f"c{k}", wire, 1.0, {}))
    new = Rounds(tmp_path, BATCH_NORM, start).step(flower("fedmedian"), {}, replies)
    # 7.5, rounded half to even
    assert (new["w"].tolist(), new["mean"].tolist(), int(new["counter"])) == ([4, 4], [3, 3], 8)


# Available strategies


def test_an_unknown_name_is_answered_with_those_that_there_are() -> None:
    with pytest.raises(OperatorError, match=r'no Flower strategy "?\'fedyog\' is installed here; there are .*fedyogi'):
        build(flower("fedyog"))
    assert {"fedavg", "fedadam", "fedyogi", "fedmedian", "krum"} <= set(names())


def test_an_installed_package_brings_its_own_which_no_name_of_this_process_hides(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    point = importlib.metadata.EntryPoint("hers", "flwr.serverapp.strategy:FedAdam", flowers.GROUP)
    monkeypatch.setattr(flowers, "entry_points", lambda group: [point])

    class Hers(FedAvg):
        pass

    mine, hers = flower(Hers), build(flower("hers", eta=0.25))
    assert isinstance(hers, FedAdam) and hers.eta == 0.25
    assert mine.flower == "hers-2" and type(build(mine)) is Hers


@pytest.mark.parametrize(
    ("make", "options", "words"),
    [
        ("fedadam", {"etta": 0.1}, "'fedadam' cannot be created with these options: TypeError: .*etta"),
        (dict, {}, "gives a builtins.dict, and not a flwr.serverapp.strategy.Strategy"),
        ("fedprox", {"proximal_mu": 0.1}, "tells its clients proximal-mu, .* strategy.mu"),
    ],
)
def test_what_cannot_be_used_is_refused_with_a_reason(make: Any, options: dict[str, Any], words: str) -> None:
    with pytest.raises(OperatorError, match=words):
        find(recipe(make, options))


def test_fedprox_goes_with_the_same_term_in_the_recipe() -> None:
    assert find(recipe("fedprox", {"proximal_mu": 0.1}, strategy={"name": "fedprox", "mu": 0.1})).linear


# Registered strategies


def test_two_strategies_of_one_class_name_are_two() -> None:
    def made(eta: float) -> type[FedAdam]:
        class Ours(FedAdam):
            def __init__(self) -> None:
                super().__init__(eta=eta)

        return Ours

    kinds = [made(eta) for eta in (0.1, 0.2, 0.3)]
    given = [flower(kind) for kind in (*kinds, *kinds)]
    assert {s.flower for s in given} == {"ours"}
    assert [build(s).eta for s in given] == [0.1, 0.2, 0.3] * 2  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    "given",
    [FedAdam(eta=0.5), partial(FedAdam, eta=0.5), partial(partial(FedAdam), eta=0.5), lambda: FedAdam(eta=0.5)],
    ids=["instance", "partial", "partial of a partial", "lambda"],
)
def test_a_strategy_is_given_in_any_form(given: Any) -> None:
    strategy = flower(given)
    one, other = build(strategy), build(strategy)
    assert isinstance(one, FedAdam) and one.eta == 0.5
    assert one is not other and one is not given


def test_a_strategy_that_was_given_stays_as_it_is(tmp_path: Path) -> None:
    mine = FedAdam(eta=0.5)
    for given in (mine, lambda: mine):
        folder = tmp_path / flower(given).flower
        folder.mkdir()
        run = Rounds(folder, LAYOUT, ZEROS)
        for mean in means():
            run.step(flower(given), mean)
    assert mine.m_t is None


def test_options_are_not_for_a_strategy_that_is_there() -> None:
    with pytest.raises(OperatorError, match="options are for a class or a function"):
        build(flower(FedAdam(), eta=0.5))


def test_a_function_that_a_notebook_has_changed_is_tried_again() -> None:
    rule = [lambda replies: None]

    class Calls(FedAvg):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            rule[0](replies)
            return super().aggregate_train(server_round, replies)

    def alike(replies: Any) -> None:
        for reply in replies:
            reply.content["metrics"]["num-examples"] = 1

    run = recipe(Calls, secure={"on": False})
    assert find(run).linear
    rule[0] = alike
    probe.check_flower(run, LAYOUT, refresh=True)
    assert not find(run).linear


# Which strategies need individual updates


@pytest.mark.parametrize("name", ["fedavg", "fedavgm", "fedadagrad", "fedadam", "fedyogi"])
def test_a_function_of_the_mean_is_found_to_be_one_and_is_masked(name: str) -> None:
    check_flower(recipe(name))
    check_flower(recipe(name, secure={"groups": 3}, cohort={"min": 9}, strategy={"combine": "median"}))


@pytest.mark.parametrize("name", ["fedmedian", "fedtrimmedavg", "krum", "multikrum"])
def test_a_rule_for_individual_updates_is_detected_and_needs_plain_rounds(name: str) -> None:
    with pytest.raises(OperatorError, match=r"looks at single updates .* set secure.on = false; or .*secure.groups"):
        check_flower(recipe(name))
    plain = {"secure": {"on": False}, "cohort": {"min": 5, "size": 5}}
    check_flower(recipe(name, **plain))
    with pytest.raises(OperatorError, match=r'dp.mode = "central" calibrates its noise'):
        check_flower(recipe(name, **plain, dp={"mode": "central"}, strategy={"weighting": "uniform"}))
    with pytest.raises(OperatorError, match=r'and so does strategy.combine = "median"'):
        check_flower(recipe(name, **plain, strategy={"combine": "median"}))
    with pytest.raises(OperatorError, match=r'strategy.name = "fednova" needs their mean'):
        check_flower(recipe(name, **plain, strategy={"name": "fednova"}))


@pytest.mark.slow
def test_slow_rules_for_individual_updates_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gc.collect", lambda: 0)  # Flower calls it for each client, which takes most of the time
    assert find(recipe("bulyan")).why == "it fails on their mean"
    assert find(recipe("qfedavg", {"client_learning_rate": 0.1})).why == "their mean gives another model"


class Alike(FedAvg):
    """The mean of the clients with equal weights."""

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        for reply in replies:
            reply.content["metrics"]["num-examples"] = 1
        return super().aggregate_train(server_round, replies)


def test_whether_clients_count_alike_belongs_to_the_question() -> None:
    assert not find(recipe(Alike)).linear
    assert find(recipe(Alike, strategy={"weighting": "uniform"})).linear


class Noisy(FedAvg):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        arrays, metrics = super().aggregate_train(server_round, replies)
        for name, array in (arrays or {}).items():
            arrays[name] = type(array)(np.asarray(array.numpy() + np.random.normal(size=array.shape)))  # type: ignore[index]
        return arrays, metrics


def test_a_strategy_that_draws_at_random_is_not_taken_for_a_function_of_the_mean() -> None:
    assert find(recipe(Noisy)).why == "it draws at random"


class Failing(FedAvg):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        raise KeyError("weights")


def test_a_strategy_that_fails_is_refused_before_a_run_and_ends_the_attempt_in_one(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match="failed in round 1: KeyError: 'weights', on 7 random updates"):
        find(recipe(Failing))
    with pytest.raises(BadUpdate, match="failed in round 1: KeyError"):
        Rounds(tmp_path, LAYOUT, ZEROS).step(flower(Failing), means()[0])


class OneLayer(FedAvg):
    """A rule for one layer that only some models have."""

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        arrays, metrics = super().aggregate_train(server_round, replies)
        layer = arrays["2.weight"]  # type: ignore[index]
        arrays["2.weight"] = type(layer)(layer.numpy() * np.float32(0.9))  # type: ignore[index]
        return arrays, metrics


class Validating(FedAvg):
    """The best half of the updates, selected by evaluating the model, which depends on shapes and dtypes."""

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        def error(reply: Any) -> float:
            module = network()
            module.load_state_dict(reply.content["arrays"].to_torch_state_dict())
            with torch.no_grad():
                return float(module.eval()(torch.ones(3, 4)).square().sum())

        best = sorted(replies, key=error)
        return super().aggregate_train(server_round, best[: 1 + len(best) // 2])


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))


def layout_of(module: nn.Module) -> Layout:
    buffers = {name for name, _ in module.named_buffers()}
    kinds = {torch.float32: "F32", torch.int64: "I64"}
    tensors = [TensorSpec(n, kinds[t.dtype], tuple(t.shape)) for n, t in module.state_dict().items()]
    return Layout(tuple(tensors), frozenset(buffers))


def test_a_strategy_is_tried_on_a_model_like_the_run_s() -> None:
    layout = layout_of(network())
    assert find(recipe(OneLayer), layout).linear
    assert find(recipe(Validating), layout) == probe.ProbeResult(False, "it fails on their mean")
    with pytest.raises(OperatorError, match=r"KeyError: '2.weight', on 7 random updates to a model like the run's"):
        find(recipe(OneLayer))


@pytest.mark.release
def test_a_trial_never_holds_the_updates_of_a_round() -> None:
    layout = Layout((TensorSpec("w", "F32", (200, 500)),))
    tracemalloc.start()
    assert find(recipe("fedavg", cohort={"min": 60}), layout).linear
    assert tracemalloc.get_traced_memory()[1] < 60 * layout.nbytes  # updates of one round
    tracemalloc.stop()


# State of strategies


class Counting(FedAvg):
    """Takes a larger step each round; subclasses store the counter."""

    def count(self) -> float:
        raise NotImplementedError

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        arrays, metrics = super().aggregate_train(server_round, replies)
        times = self.count()
        for name, array in (arrays or {}).items():
            arrays[name] = type(array)(np.asarray(times * array.numpy()))  # type: ignore[index]
        return arrays, metrics


class Counter:
    def __init__(self) -> None:
        self.times = 0


class OfObject(Counting):
    """Stores its counter in an object, with attributes of every supported type."""

    def __init__(self) -> None:
        super().__init__()
        self.counter, self.function = Counter(), lambda: 1
        self.kinds: Any = None

    def count(self) -> float:
        self.counter.times += 1
        self.kinds = [("a", 1, None, True), {1: np.float32(0.5), "x": np.array([1, 2], np.int8)}, float("inf")]
        return self.counter.times


def test_what_a_strategy_keeps_comes_back_as_it_was(tmp_path: Path) -> None:
    assert find(recipe(OfObject)).linear
    strategy, once = flower(OfObject), build(flower(OfObject))
    once.count()  # type: ignore[attr-defined]
    assert write_state(tmp_path / "state", once, strategy)
    again: Any = build(strategy)
    read_state(tmp_path / "state", again, strategy)
    assert again.counter.times == 1 and again.function() == 1
    (letters, values, end), kept = again.kinds, values_of(once)
    assert (letters, end) == (kept[0], kept[2])
    assert type(values[1]) is np.float32 and values[1] == 0.5
    assert values["x"].dtype == np.int8 and values["x"].tolist() == [1, 2]
    assert not write_state(tmp_path / "none", build(strategy), strategy)
    assert not (tmp_path / "none").exists()


def values_of(strategy: Any) -> Any:
    return strategy.kinds


def test_the_state_of_one_strategy_is_not_read_for_another(tmp_path: Path) -> None:
    strategy = flower("fedavgm", server_momentum=0.9)
    run = Rounds(tmp_path, LAYOUT, ZEROS)
    run.step(strategy, means()[0])
    with pytest.raises(OperatorError, match=r"state-1 is not the state of .* 'fedavgm' with its options"):
        run.step(flower("fedavgm", server_momentum=0.8), means()[0])


class OfGenerator(Counting):
    def __init__(self) -> None:
        super().__init__()
        self.rng = np.random.default_rng(0)

    def count(self) -> float:
        return float(self.rng.normal())


class OfSet(Counting):
    def __init__(self) -> None:
        super().__init__()
        self.seen: set[int] = set()

    def count(self) -> float:
        self.seen.add(len(self.seen))
        return len(self.seen)


def of_closure() -> FedAvg:
    """Stores its counter in a closure, not in an attribute."""
    times = [0]

    class Hidden(Counting):
        def count(self) -> float:
            times[0] += 1
            return times[0]

    return Hidden()


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (OfGenerator, "its rng is a numpy.random._generator.Generator"),
        (OfSet, "its seen is a builtins.set"),
        (of_closure, "keeps state outside its attributes"),
    ],
)
def test_what_cannot_be_kept_is_refused_before_a_run_begins(make: Any, words: str) -> None:
    with pytest.raises(OperatorError, match=words):
        find(recipe(make))


# In recipes


@pytest.mark.parametrize(
    ("strategy", "words"),
    [
        ({"flower": "fedyogi", "server": "Adam"}, "has its own server step: remove server"),
        ({"flower_options": {"eta": 1}}, "flower_options need a Flower strategy"),
        ({"flower": "os:system"}, "strategy.flower: use up to 64 lowercase"),
    ],
)
def test_a_recipe_that_says_two_things_is_refused(strategy: dict[str, Any], words: str) -> None:
    with pytest.raises(OperatorError, match=words):
        parse_recipe({"name": "t", "task": "t", "strategy": strategy})


def test_options_keep_their_types() -> None:
    options = {"num_malicious_nodes": 1, "eta": 1.0, "on": True, "weighted_by_key": "n"}
    written = Strategy.model_validate_json(flower("krum", **options).model_dump_json())
    assert [type(value) for value in written.flower_options.values()] == [int, float, bool, str]
