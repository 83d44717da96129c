"""In the second half of `auto`'s rounds, BatchNorm trains with the statistics of the pooled data."""

from pathlib import Path

import pytest
import torch
from torch import nn

import murmur
from murmur import Script, simulate
from murmur.engine.local.spikes import SpikeLimit
from murmur.engine.script.inside.frozen_norms import holding_in_evaluation
from tests.auto import SCRIPT, SIZES, TRAIN, Line
from tests.scripts import largest_difference, write

# The sites have 8 ones, 16 twos and 40 threes. So there is no variance within a site.
POOLED = {"0.running_mean": 2.5, "0.running_var": 0.5}
AUTO = {"strategy": {"name": "auto"}, "rounds": 4}
NORMALIZED_SCRIPT = (
    SCRIPT.replace("range(3)", "range(4)")
    .replace("optimizer = ", "model = torch.nn.Sequential(torch.nn.BatchNorm1d(1, momentum=1.0), model)\noptimizer = ")
    .replace("    for x, y in", "    model.train()\n    for x, y in")
)
WRITE_MODE = """
        print(epoch, model[0].training, file=open(f"modes-{site}", "a"))
    model.eval()
model.train()
print("end", model[0].training, file=open(f"modes-{site}", "a"))
"""
LIGHTNING = """
import sys
import lightning, torch
from torch.utils.data import DataLoader

import murmur

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.add_module("0", torch.nn.BatchNorm1d(1, momentum=1.0))

    def training_step(self, x):
        print(self.current_epoch, self.get_submodule("0").training, file=open(f"modes-{site}", "a"))
        return (self.get_submodule("0")(x) - 1).square().mean()

    def validation_step(self, x):
        self.log("loss", self.get_submodule("0")(x).square().mean())

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.02)

site = int(sys.argv[-1])
rows = torch.full(((8, 16, 40)[site], 1), site + 1.0)
trainer = lightning.Trainer(max_epochs=4, val_check_interval=0.5, logger=False, enable_checkpointing=False)
murmur.join(trainer)
trainer.fit(Model(), DataLoader(rows, 4, shuffle=True), DataLoader(rows + 7, 4))
"""


class Normalized(Line):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(1, momentum=1.0), super().model())


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)


def tasks(task: type[Line] = Normalized) -> dict[str, Line]:
    return {f"site-{site}": task(site) for site in range(len(SIZES))}


def scripts(source: str) -> dict[str, Script]:
    file = write(Path.cwd(), source)
    return {f"site-{site}": Script(file, [site]) for site in range(len(SIZES))}


def statistics_of(history) -> dict[str, float]:
    return {name: history.state_dict()[name].item() for name in POOLED}


def modes_of_site() -> set[str]:
    return set(Path("modes-1").read_text().splitlines())


@pytest.mark.parametrize("secure", [False, True])
def test_a_task_ends_with_the_statistics_of_the_pooled_data(secure: bool):
    history = simulate(tasks(), train=TRAIN, secure=secure, **AUTO)
    assert statistics_of(history) == pytest.approx(POOLED, abs=1e-4)


def test_a_gradient_after_the_freeze_is_limited_by_the_round_before_alone():
    before_freeze = SpikeLimit({"w": torch.device("cpu")}, stored={"w/largest": torch.tensor(6.0)})
    before_freeze.forget_earlier_rounds()
    before_freeze.apply({"w": torch.tensor(1.5)}, loss_scale=None)

    spike = torch.tensor(400.0)
    SpikeLimit({"w": torch.device("cpu")}, stored=before_freeze.largest).apply({"w": spike}, loss_scale=None)
    assert spike.item() == pytest.approx(3.0)


@pytest.mark.parametrize(("task", "times"), [(Normalized, 1), (Line, 0)])
def test_only_a_freeze_makes_a_site_forget_its_large_gradients(task: type[Line], times: int, monkeypatch):
    forgotten: list[SpikeLimit] = []
    monkeypatch.setattr(SpikeLimit, "forget_earlier_rounds", lambda limit: forgotten.append(limit))
    simulate(tasks(task), train=TRAIN, backend="sequential", **AUTO)
    assert len(forgotten) == times * len(SIZES)


def test_fedavg_keeps_each_batchs_statistics():
    history = simulate(tasks(), train=TRAIN, rounds=4, strategy={"name": "fedavg"})
    assert statistics_of(history) == pytest.approx(POOLED | {"0.running_var": 0.0})


def test_a_layer_that_stays_at_its_site_keeps_training():
    modes = []

    class Personal(Normalized):
        local = ("0.*",)

        def model(self) -> nn.Module:
            model = super().model()
            model[0].register_forward_pre_hook(record)
            return model

    def record(layer: nn.Module, _) -> None:
        if torch.is_grad_enabled():
            modes.append(layer.training)

    simulate(tasks(Personal), train=TRAIN, backend="sequential", **AUTO)
    assert modes[-16:] == [True] * 16


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_a_script_equals_the_task_and_has_its_own_modes_after_its_loop():
    history = simulate(scripts(NORMALIZED_SCRIPT + WRITE_MODE), **AUTO)
    assert modes_of_site() == {"0 True", "1 True", "2 False", "3 False", "end True"}
    assert largest_difference(history.state_dict(), simulate(tasks(), train=TRAIN, **AUTO).state_dict()) < 1e-4


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")
def test_a_script_that_restarts_in_the_second_half_gives_the_same_model():
    def interrupt(finished) -> None:
        if finished.n == 3:
            raise KeyboardInterrupt

    sites = scripts(NORMALIZED_SCRIPT)
    with pytest.raises(KeyboardInterrupt):
        simulate(sites, store="store", on_round=interrupt, **AUTO)
    resumed = simulate(sites, store="store", resume=murmur.interrupted_history().run, **AUTO)
    assert statistics_of(resumed) == pytest.approx(POOLED)
    assert largest_difference(resumed.state_dict(), simulate(sites, **AUTO).state_dict()) == 0


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")
def test_a_layer_that_the_script_has_frozen_keeps_its_statistics():
    history = simulate(scripts(NORMALIZED_SCRIPT.replace("model.train()", "model.train()[0].eval()")), **AUTO)
    assert statistics_of(history) == {"0.running_mean": 0.0, "0.running_var": 1.0}


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")
def test_lightnings_validation_within_an_epoch_changes_no_mode():
    history = simulate(scripts(LIGHTNING), **AUTO)
    assert modes_of_site() == {"0 True", "1 True", "2 False", "3 False"}
    assert statistics_of(history) == pytest.approx(POOLED)


@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.SyncBatchNorm])
def test_held_layers_get_back_the_modes_that_the_script_has_given_them(norm: type[nn.Module]):
    model = nn.Sequential(norm(1), norm(1), nn.Dropout())
    with holding_in_evaluation(model, model[:2]):
        model.eval().train()
        model[1].eval()
        assert [layer.training for layer in model] == [False, False, True]
    assert [layer.training for layer in model] == [True, False, True]
    assert model.train()[1].training


def test_update_bn_still_measures_the_statistics():
    model = nn.Sequential(nn.BatchNorm1d(1))
    with holding_in_evaluation(model, model):
        torch.optim.swa_utils.update_bn([torch.tensor([[1.0], [3.0]])], model)
        assert model[0].running_mean == 2


def test_a_layer_whose_statistics_the_script_resets_measures_them_again():
    model = nn.Sequential(nn.BatchNorm1d(1, momentum=1.0))
    with holding_in_evaluation(model, model):
        model[0].reset_running_stats()
        model(torch.tensor([[1.0], [3.0]]))
        assert model[0].running_mean == 2
