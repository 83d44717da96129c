"""A Flower app's ServerApp is the default recipe."""

import os
from pathlib import Path

import numpy as np
import pytest

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

from flwr.app import ConfigRecord
from flwr.serverapp.strategy import Strategy
from tiny_flower_app import TinyApp

from murmur.aggregation.strategies import fedavg
from murmur.protocol.errors import OperatorError
from murmur.simulation import simulate
from murmur.tuning import tune

pytestmark = pytest.mark.release

DECAYING = """
class Decaying(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] *= 0.5
        config["shift"] = server_round
        return super().configure_train(server_round, arrays, config, grid)
"""
WITH_RATE = 'strategy.start(grid, arrays, rounds, train_config=ConfigRecord({"lr": 0.8}))'
PRIVATE = "DifferentialPrivacyServerSideFixedClipping({}, 1.0, 2.0, 4)"


def assert_same_as_flower(app: TinyApp, **changes: object) -> None:
    np.testing.assert_allclose(app.in_murmur(3, **changes), app.in_flower(3), atol=1e-6)


# What clients get


def test_clients_get_the_settings_of_each_round_and_no_others(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    assert_same_as_flower(TinyApp(tmp_path))  # its clients have a default for each setting
    assert_same_as_flower(TinyApp(tmp_path, "Decaying()", code=DECAYING, start=WITH_RATE))
    assert capsys.readouterr().err.endswith(
        "Flower app: Decaying as FedAvg, 3 rounds, all clients.\nIt sends: lr = 0.4 at first and 0.1 at last.\n"
    )


def test_a_legacy_server_has_settings_by_round_and_may_take_its_model_from_a_client(tmp_path: Path):
    strategy = "FedAvg(on_fit_config_fn=lambda n: {'shift': n} | ({'lr': 0.1} if n == 2 else {}))"
    assert_same_as_flower(TinyApp(tmp_path, strategy, legacy=True))


def test_settings_that_a_recipe_cannot_hold_come_from_the_sites_own_server_app(tmp_path: Path):
    start = WITH_RATE.replace('"lr"', '"key": b"\\xff", "lr"')
    app = TinyApp(tmp_path, "Decaying()", code=DECAYING, start=start)
    assert not app.simulate(3).recipe.train.flower
    assert_same_as_flower(app)


def test_an_evaluation_has_its_own_settings_and_records_have_the_servers_names(tmp_path: Path):
    start = 'strategy.start(grid, arrays, rounds, evaluate_config=ConfigRecord({"shift": 7}))'
    app = TinyApp(tmp_path, "FedAvg(arrayrecord_key='model')", start=start, run_config={"arrays-key": "model"})
    assert app.simulate(3).final["loss"] == 7
    assert_same_as_flower(app)


def test_two_rates_of_an_app_stay_apart(tmp_path: Path):
    run_config = {"learning-rate": 0.05, "shift-by": "learning-rate"}
    assert_same_as_flower(TinyApp(tmp_path, start=WITH_RATE, run_config=run_config))


def test_the_recipes_rate_and_rounds_win_and_the_apps_schedule_follows(tmp_path, capsys: pytest.CaptureFixture[str]):
    ours = TinyApp(tmp_path, "Decaying()", code=DECAYING, start=WITH_RATE).in_murmur(3, train__lr=0.1, rounds=4)
    assert "The recipe replaces: rounds = 3 with 4; train.lr = 0.4 with 0.1.\n" in capsys.readouterr().err
    slower = TinyApp(tmp_path, "Decaying()", code=DECAYING, start=WITH_RATE.replace("0.8", "0.2"))
    np.testing.assert_allclose(ours, slower.in_flower(3, **{"num-server-rounds": 4}), atol=1e-6)


def test_a_rate_that_the_user_sets_to_murmurs_default_is_sent(tmp_path: Path):
    ours = TinyApp(tmp_path).in_murmur(3, train__lr=0.01)
    np.testing.assert_allclose(ours, TinyApp(tmp_path, start=WITH_RATE.replace("0.8", "0.01")).in_flower(3), atol=1e-6)


def test_such_a_rate_also_wins_if_the_recipe_cannot_hold_the_apps_settings(tmp_path: Path):
    start = WITH_RATE.replace('"lr"', '"key": b"\\xff", "lr"')
    ours = TinyApp(tmp_path, start=start).in_murmur(3, train__lr=0.01)
    np.testing.assert_allclose(ours, TinyApp(tmp_path, start=start.replace("0.8", "0.01")).in_flower(3), atol=1e-6)


def test_the_recipes_strategy_replaces_the_apps(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    expected = TinyApp(tmp_path).in_flower(3)
    for strategy in ("FedMedian()", "FedProx(proximal_mu=0.5)"):
        np.testing.assert_allclose(
            TinyApp(tmp_path, strategy).in_murmur(3, strategy__name="fedavg"), expected, atol=1e-6
        )
    assert "The recipe replaces: FedMedian with fedavg.\n" in capsys.readouterr().err
    assert simulate(f"flower:{tmp_path}", clients=3, rounds=0, strategy=fedavg()).recipe.strategy.mu == 0


def test_the_recipes_options_join_those_of_the_same_strategy(tmp_path: Path):
    app = TinyApp(tmp_path, "FedAvgM(server_momentum=0.6)")
    changes = {"strategy__flower": "fedavgm", "strategy__flower_options": {"server_learning_rate": 0.5}}
    options = app.simulate(3, rounds=0, **changes).recipe.strategy.flower_options
    assert options == {"server_learning_rate": 0.5, "server_momentum": 0.6}


# Sampling


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    ("strategy", "masked", "size", "warning"),
    [
        ("FedAvg(fraction_train=0.5)", True, 4, ""),
        ("FedAvg(fraction_train=0.1)", False, 2, ""),
        ("FedAvg(fraction_train=0.1)", True, 3, "draws 2 of the clients in each round, and masks need 3"),
        ("FedAvg(fraction_fit=0.1, min_fit_clients=5, **FIRST)", True, 5, ""),
        ("FedAvg(min_available_clients=20, **FIRST)", True, 9, "Flower would wait for 20 clients; this run has 9"),
    ],
)
def test_a_round_has_as_many_clients_as_in_flower(tmp_path, caplog, strategy: str, masked: bool, size: int, warning):
    app = TinyApp(tmp_path, strategy, legacy="FIRST" in strategy)
    assert app.simulate(9, masked=masked, rounds=0).recipe.cohort.size == size
    about_clients = [message for message in caplog.messages if "clients" in message]
    assert [warning in message for message in about_clients] == ([True] if warning else [])


def test_a_strategy_that_chooses_clients_itself_needs_a_cohort_size(tmp_path: Path):
    code = "class Growing(FedAvg):\n def configure_fit(self, n, *more): return super().configure_fit(n, *more)[:n]\n"
    app = TinyApp(tmp_path, "Growing()", code=code, legacy=True)
    with pytest.raises(OperatorError, match=r"Growing chooses the clients .* Set cohort\.size"):
        app.simulate()
    assert app.simulate(rounds=0, cohort__size=2).recipe.cohort.size == 2


def test_a_choice_that_is_not_random_is_noticed_although_its_size_is_right(tmp_path: Path):
    code = """
    class Lowest(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            nodes = sorted(grid.get_node_ids())
            return self._construct_messages(RecordDict({"arrays": arrays}), nodes[: len(nodes) // 2], "train")
    """
    with pytest.raises(OperatorError, match="Lowest chooses the clients"):
        TinyApp(tmp_path, "Lowest(fraction_train=0.5)", code=code).simulate()


# Differential privacy


def test_the_noise_stays_if_the_recipe_changes_the_strategy_or_the_cohort(tmp_path: Path):
    app = TinyApp(tmp_path, PRIVATE.format("FedAdam()"))
    with pytest.raises(OperatorError, match=r'after the step of FedAdam.*set strategy\.flower = "fedadam"'):
        app.simulate()
    recipe = app.simulate(rounds=0, strategy__flower="fedadam", cohort__size=6).recipe
    assert (recipe.dp.mode, recipe.dp.clip_norm, recipe.dp.noise_multiplier / 6) == ("central", 2.0, 1 / 4)


def test_only_the_recipes_mode_turns_the_noise_off(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    expected = TinyApp(tmp_path).in_flower(3)
    ours = TinyApp(tmp_path, PRIVATE.format("FedAvg()")).in_murmur(3, dp__mode="off")
    np.testing.assert_allclose(ours, expected, atol=1e-6)
    assert 'replaces: the app\'s differential privacy with dp.mode = "off"' in capsys.readouterr().err


def test_noise_that_changes_between_rounds_needs_a_multiplier_in_the_recipe(tmp_path: Path):
    code = """
    class Falling(DifferentialPrivacyServerSideFixedClipping):
        def configure_train(self, server_round, *more):
            self.noise_multiplier = 2.0 / server_round
            return super().configure_train(server_round, *more)
    """
    app = TinyApp(tmp_path, "Falling(FedAvg(), 1.0, 2.0, 4)", code=code)
    with pytest.raises(OperatorError, match=r"Falling changes its noise .* Set dp\.noise_multiplier"):
        app.simulate()
    assert app.simulate(3, rounds=1, dp__noise_multiplier=1.5).recipe.dp.noise_multiplier == 1.5


def test_a_search_counts_the_apps_noise_against_its_budget(tmp_path: Path):
    TinyApp(tmp_path, PRIVATE.format("FedAvg()"))
    recipe = {"name": "t", "task": "t", "secure": {"on": False}}
    options = {"federation": f"flower:{tmp_path}", "clients": 4, "metric": "loss", "folder": tmp_path / "search"}
    search = tune(recipe, space={"train.lr": [0.1, 0.2, 0.3]}, budget=10.0, **options)
    assert len(search.trials) == 1  # its three rounds cost an epsilon of 9


def test_a_workflow_with_flowers_masks_keeps_its_wrapper_and_rounds(tmp_path: Path):
    ending = """
    server = ServerApp()

    @server.main()
    def main(grid, context):
        strategy = DifferentialPrivacyClientSideFixedClipping(FedAvg(fraction_evaluate=0.0), 0.2, 10, 20)
        context = LegacyContext(context=context, config=ServerConfig(num_rounds=2), strategy=strategy)
        DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(7, 4))(grid, context)
    """
    app = TinyApp(tmp_path, legacy=True, ending=ending, mods="secaggplus_mod, fixedclipping_mod")
    history = simulate(f"flower:{app.folder}", clients=4, secure=None)
    assert history.recipe.secure.on
    assert (len(history.rounds), history.recipe.dp.noise_multiplier) == (2, pytest.approx(0.04))


def test_the_budget_of_flowers_accountant_is_kept(tmp_path: Path):
    code = """
    from flwr.supercore.privacy_accounting import *
    from flwr.supercore.privacy_accounting.rdp_accountant import RdpAccountant
    config = PrivacyConfig(1e-6, 4, [*NeighboringRelation][0], SamplingMethod.NO_AMPLIFICATION, max_epsilon=9.0)
    """
    strategy = PRIVATE.format("FedAvg()").replace("4)", "4, accountant=RdpAccountant(config))")
    dp = TinyApp(tmp_path, strategy, code=code).simulate(4, rounds=1).recipe.dp
    assert (dp.budget, dp.delta) == (9.0, 1e-6)


# The app's own code


SAVING = """
import torch
class Saving(FedAvgM):
    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        print("loss", sum(result.metrics["anything"] for _, result in results))
        np.savez("relative.npz", *parameters_to_ndarrays(parameters))
        np.savez(__file__ + ".npz", *parameters_to_ndarrays(parameters))
        torch.save(metrics, __file__ + ".npz")
        return parameters, metrics
"""
EQUAL_WEIGHTS = """
class Own(FedAvg):
    def aggregate_train(self, server_round, replies):
        models = [reply.content["arrays"].to_numpy_ndarrays() for reply in replies]
        return ArrayRecord([np.mean(arrays, axis=0) for arrays in zip(*models)]), None
"""
FILTERING = """
class Own(FedAvg):
    def aggregate_train(self, server_round, replies):
        kept = [reply for reply in replies if not reply.content["metrics"].get("is-straggler")]
        return super().aggregate_train(server_round, kept)
"""
LATE_MEDIAN = """
class Own(FedAvg):
    def aggregate_train(self, server_round, replies):
        return (FedMedian() if server_round > 5 else super()).aggregate_train(server_round, replies)
"""
PLATEAU = """
class Own(FedAvg):
    losses = []

    def aggregate_evaluate(self, server_round, replies):
        self.losses = [*self.losses, super().aggregate_evaluate(server_round, replies)["loss"]]

    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] = 0.1 if len(self.losses) > 1 and self.losses[-1] > 0.5 * self.losses[-2] else 0.3
        return super().configure_train(server_round, arrays, config, grid)
"""
UNSEEN_FIRST = """
import random
class Own(FedAvg):
    seen = frozenset()

    def aggregate_train(self, server_round, replies):
        self.seen |= {reply.metadata.src_node_id for reply in replies}
        return super().aggregate_train(server_round, replies)

    def configure_train(self, server_round, arrays, config, grid):
        self.fraction_train = 0.5
        nodes = [*grid.get_node_ids()]
        drawn = random.sample([node for node in nodes if node not in self.seen], len(nodes) // 2)
        return self._construct_messages(RecordDict({"arrays": arrays, "config": config}), drawn, "train")
"""
PERSONAL = """
class Own(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        for node in grid.get_node_ids():
            yield Message(RecordDict({"arrays": arrays, "config": ConfigRecord({"lr": 1 / node})}), node, "train")
"""


def test_a_subclass_that_only_saves_counts_as_its_parent_and_replaces_no_file(tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    checkpoint = tmp_path / "tiny.py.npz"
    checkpoint.write_text("the user's model")
    ours = TinyApp(tmp_path, "Saving(server_momentum=0.6, **FIRST)", code=SAVING, legacy=True).in_murmur(3)
    assert checkpoint.read_text() == "the user's model" and not (tmp_path / "relative.npz").exists()
    assert not capsys.readouterr().out
    parent = TinyApp(tmp_path, "FedAvgM(server_momentum=0.6, **FIRST)", legacy=True)
    np.testing.assert_allclose(ours, parent.in_flower(3), atol=1e-6)


def test_a_subclass_that_prints_what_only_its_own_clients_send_counts_as_its_parent(tmp_path: Path):
    code = """
    class Printing(FedAdagrad):
        def aggregate_train(self, server_round, replies):
            for reply in replies:
                print(reply.content["notes"]["text"].decode())
            return super().aggregate_train(server_round, replies)
    """
    assert TinyApp(tmp_path, "Printing()", code=code).simulate(3, rounds=0).recipe.strategy.flower == "fedadagrad"


def test_the_first_call_that_an_apps_global_cache_sees_is_a_clients_training(tmp_path: Path):
    """Neither the ServerApp, nor the evaluation of the first model, nor that for the metrics' names comes before it."""
    (tmp_path / "first_call_cache.py").write_text("calls = []")
    ending = """
    import first_call_cache
    real_step, real_first = step, first

    def first():
        first_call_cache.calls.append("server")
        return real_first()

    def step(*arguments):
        first_call_cache.calls.append("train")
        assert first_call_cache.calls[0] == "train", first_call_cache.calls
        return real_step(*arguments)

    evaluating = client._registered_funcs["evaluate.default"]
    client._registered_funcs["evaluate.default"] = lambda *a: first_call_cache.calls.append("test") or evaluating(*a)
    """
    app = TinyApp(tmp_path, ending=ending)
    assert len(simulate(f"flower:{app.folder}", clients=2).versions) == 4


def test_adam_with_a_tiny_tau_is_recognized_and_masked(tmp_path: Path):
    app = TinyApp(
        tmp_path, "Saving(tau=1e-9, **FIRST)", code=SAVING.replace("FedAvgM", "FedAdam"), legacy=True, size=200_000
    )
    assert app.simulate(3, masked=True, rounds=0).recipe.strategy.flower == "fedadam"


def test_an_own_mean_with_equal_weights_is_recognized(tmp_path: Path):
    assert_same_as_flower(TinyApp(tmp_path, "Own()", code=EQUAL_WEIGHTS), masked=True)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"code": FILTERING}, "Own.aggregate_train has a rule of its own"),
        ({"code": LATE_MEDIAN, "run_config": {"num-server-rounds": 9}}, "Own.aggregate_train has a rule of its own"),
        ({"code": FILTERING.replace('"metrics"', '"more"')}, r"fails on invented updates \(KeyError\)"),
        ({"code": PLATEAU}, "Own lets the clients' results decide its setting lr"),
        ({"code": EQUAL_WEIGHTS.replace("axis=0)", "axis=0) + np.random.normal(0, 1e-5)")}, "a rule of its own"),
        ({"code": PERSONAL}, "Own sends different values of lr to different clients"),
        ({"start": "for _ in range(3): strategy.start(grid, arrays, 1)"}, "starts FedAvg in a loop"),
        ({"start": "strategy.start(grid, arrays)\n    FedAdam().start(grid, arrays)"}, "or another strategy after it"),
        ({"start": "grid.send_and_receive(strategy.configure_train(1, arrays, ConfigRecord(), grid))"}, "itself"),
    ],
    ids=[
        "filter",
        "late change",
        "failure",
        "plateau",
        "faint noise",
        "personal settings",
        "loop",
        "two phases",
        "own loop",
    ],
)
def test_own_code_that_may_compute_something_else_is_refused_until_the_recipe_replaces_it(tmp_path, options, words):
    app = TinyApp(tmp_path, "Own()" if "code" in options else "FedAvg()", **options)
    with pytest.raises(OperatorError, match=f'{words}.*Set strategy.name = "fedavg"'):
        app.simulate(3)
    assert len(app.simulate(3, rounds=1, strategy__name="fedavg").rounds) == 1


def test_a_choice_of_clients_that_is_only_random_without_results_is_noticed(tmp_path: Path):
    with pytest.raises(OperatorError, match="Own chooses the clients"):
        TinyApp(tmp_path, "Own()", code=UNSEEN_FIRST).simulate()


def test_the_remedy_keeps_the_rule_if_only_the_settings_are_in_the_way(tmp_path: Path):
    app = TinyApp(tmp_path, "Own(proximal_mu=0.5)", code=PLATEAU.replace("FedAvg", "FedProx"))
    with pytest.raises(OperatorError, match=r'Set strategy.name = "fedprox" and strategy.mu = 0.5 to run it without'):
        app.simulate()
    assert app.simulate(3, rounds=0, strategy__name="fedprox", strategy__mu=0.5).recipe.strategy.mu == 0.5


def test_a_choice_between_strategies_is_no_second_start(tmp_path: Path):
    start = "if rounds:\n        return strategy.start(grid, arrays, rounds)\n    FedAdam().start(grid, arrays, rounds)"
    assert_same_as_flower(TinyApp(tmp_path, start=start))


def test_the_servers_own_evaluation_is_named_and_not_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    TinyApp(tmp_path, start="strategy.start(grid, arrays, rounds, evaluate_fn=lambda *_: 1 / 0)").simulate(3, rounds=0)
    assert "Not run: evaluate_fn.\n" in capsys.readouterr().err


def test_any_other_argument_of_start_is_named(tmp_path: Path, capsys, monkeypatch: pytest.MonkeyPatch):
    def start(self, grid, initial_arrays, num_rounds=3, timeout=3600, on_round=None, unset=None):
        grid.push_messages(self.configure_train(1, initial_arrays, ConfigRecord(), grid))

    monkeypatch.setattr(Strategy, "start", start)  # as in a later release of flwr
    TinyApp(tmp_path, start="strategy.start(grid, arrays, rounds, timeout=5, on_round=print)").simulate(3, rounds=0)
    assert "Not run: timeout, on_round.\n" in capsys.readouterr().err


def test_the_recipe_must_replace_an_apps_early_stopping(tmp_path: Path):
    app = TinyApp(tmp_path, start="strategy.start(grid, arrays, rounds, should_stop=lambda round, _: round == 2)")
    with pytest.raises(OperatorError, match=r"should_stop.*Set stop.target or stop.patience to stop early, or rounds"):
        app.simulate(3)
    np.testing.assert_allclose(app.in_murmur(3, rounds=2), app.in_flower(3), atol=1e-6)
    assert app.simulate(3, stop__patience=1).recipe.stop.patience == 1
    assert len(app.simulate(3, stop__target=1e9).rounds) < 3


def test_a_server_app_starts_once_and_again_if_its_folder_exists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    waits = []
    monkeypatch.setattr("time.sleep", waits.append)
    log = tmp_path / "starts"
    start = f"""with open("{log}", "a") as file: file.write("x")
    if __import__("os").path.getsize("{log}") == 1: raise FileExistsError
    strategy.start(grid, arrays, rounds)"""
    TinyApp(tmp_path, start=start).simulate(2, seed=5)
    assert (log.read_text(), len(waits)) == ("xx", 1)


def test_the_seed_decides_a_first_model_that_is_built_on_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.syspath_prepend(tmp_path)
    ending = "server = ServerApp(strategy=FedAvg(initial_parameters=ndarrays_to_parameters(np.random.rand(2, 2))))"
    app = TinyApp(tmp_path, legacy=True, ending=ending)
    (tmp_path / "tiny.py").rename(tmp_path / "built_on_import.py")
    project = tmp_path / "pyproject.toml"
    project.write_text(project.read_text().replace(str(tmp_path / "tiny.py"), "built_on_import"))
    first, again, other = (app.in_murmur(2, rounds=0, seed=seed).tolist() for seed in (1, 1, 2))
    assert first == again != other


def test_the_answers_to_a_query_are_totals(tmp_path: Path):
    reference = f"flower:{Path(__file__).parents[1] / 'engine' / 'flower_apps.py'}:counts"
    assert simulate(reference, clients=3).final == {"rows": 33, "ages.0": 3, "ages.1": 3}
