"""Caches and constant parts train as in a script, and only a statistic or a surprising mode is warned about."""

import copy
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.commands.run.first_model import first_model
from murmur.engine.model import side_effects
from murmur.engine.model.layer_modes import mode_warnings
from murmur.engine.session import Session
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.privacy import Dp
from murmur.tasks.networks.pretrained import Logits
from tests.gpu.training import make_job

from .script_loop import assert_equals_script, called_once, fills_table, frozen_norm, pairwise, run, warnings_of
from .zoo import Case, Net, layers, linear, masks, sites, tracks_mean

pytestmark = [pytest.mark.slow, pytest.mark.also_on_gpu]


class Rotary(nn.Module):
    """Caches its angles as rotary-embedding-torch does: in a buffer of fixed size, with the length in an attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.angles: Tensor
        self.register_buffer("angles", torch.zeros(16), persistent=False)
        self.cached_length = 0

    def forward(self, x: Tensor) -> Tensor:
        length = x.shape[1]
        if length > self.cached_length:
            self.angles[:length] = torch.arange(1.0, length + 1)
            self.cached_length = length
        return x * self.angles[:length].cos()


def fills_mask(model: Any, x: Tensor) -> Tensor:
    model.mask[1:] = True
    return model.head(x * model.mask)


def remembers_input(model: Any, x: Tensor) -> Tensor:
    model.last = x.mean(0)
    return model.head(x)


def rescales(model: Any, x: Tensor) -> Tensor:
    """Like dynamic rotary embeddings, it depends on the longest input so far. Here, that is the largest batch."""
    if len(x) > model.longest:
        model.longest = len(x)
        model.register_buffer("factor", torch.tensor(1 / len(x), device=x.device), persistent=False)
    return model.head(x * model.factor)


def initializes(model: Any, x: Tensor) -> Tensor:
    if model.mean is None:
        model.mean = x.mean(0)
    return model.head(x - model.mean)


def anneals(model: Any, x: Tensor) -> Tensor:
    model.steps += model.training
    return model.head(x) / (1 + (model.steps - 2).clamp(min=0) + model.steps / 10)


def volatile(forward: Any, **buffers: Tensor | None) -> Case:
    return Case(lambda _: Net(forward, volatile=copy.deepcopy(buffers), longest=1))


CACHES = {
    "rotary": Case(layers(Rotary)),
    "rotary with whole batches in parts": Case(layers(Rotary), pairwise, masks, train={"micro_batch": 4}),
    "boolean mask": volatile(fills_mask, mask=torch.zeros(4, dtype=torch.bool)),
    "empty at first": volatile(fills_table, table=None),
    "record that no output needs": volatile(remembers_input, last=torch.zeros(4)),
}
STATISTICS = {
    "running mean": volatile(tracks_mean, mean=torch.zeros(4)),
    "mean of the first batch": volatile(initializes, mean=None),
    "counter of steps": volatile(anneals, steps=torch.zeros(())),
}


@pytest.mark.release
@pytest.mark.parametrize("how", [{}, {"backend": "sequential"}, {"secure": "ideal"}], ids=str)
@pytest.mark.parametrize("name", CACHES)
def test_a_cache_trains_as_in_a_script(name: str, how: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    assert_equals_script(CACHES[name], **how)
    assert warnings_of(caplog) == []


@pytest.mark.release
def test_a_cache_that_depends_on_the_longest_input_is_no_statistic(caplog: pytest.LogCaptureFixture) -> None:
    run(volatile(rescales, factor=torch.ones(())))
    assert warnings_of(caplog) == []


@pytest.mark.release
def test_the_evaluation_of_a_large_model_may_fill_a_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(side_effects, "SMALL", 0)
    assert_equals_script(CACHES["rotary"])


@pytest.mark.release
@pytest.mark.parametrize("name", STATISTICS)
def test_a_statistic_is_refused_in_each_attempt(name: str, tmp_path: Any) -> None:
    task = sites(STATISTICS[name])[0]
    job = make_job(task, tmp_path)
    session = Session()
    for _ in range(2):
        with pytest.raises(OperatorError, match="the saved model would have its initial value"):
            run_job(task, job, session=session)


def test_local_differential_privacy_needs_a_cache_that_is_filled_in_advance(tmp_path: Any) -> None:
    def train_privately(case: Case, session: Session) -> None:
        task = sites(case)[0]
        job = make_job(task, tmp_path, batch_size=3)
        run_job(task, job, session=session)  # an earlier run must not leave anything in the buffer
        run_job(task, replace(job, dp=Dp(mode="local", noise_multiplier=1.0, clip_norm=1.0)), session=session)

    with pytest.raises(OperatorError, match=r"changed '0\.angles'.*calling the model once"):
        train_privately(CACHES["rotary"], Session())
    train_privately(Case(lambda site: called_once(layers(Rotary)(site))), Session())


@pytest.mark.release
def test_dynamic_rotary_embeddings_of_transformers_train(caplog: pytest.LogCaptureFixture) -> None:
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(
        vocab_size=2,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        max_position_embeddings=2,
        rope_parameters={"rope_type": "dynamic", "factor": 4.0, "rope_theta": 10.0},
    )

    def forward(model: Any, tokens: Tensor) -> Tensor:
        return model.head(model.llama(tokens, use_cache=False).last_hidden_state[:, -1, :4])

    case = Case(
        lambda _: Net(forward, llama=transformers.LlamaModel(config)),
        data=lambda x, y: TensorDataset((x > 1).long(), y),
        train={"lr": 0.001},
    )
    assert_equals_script(case)
    assert warnings_of(caplog) == []


class RandomFeatures:
    """Draws a frozen layer without a seed, and starts a layer that trains as its copy."""

    criterion = nn.CrossEntropyLoss()

    def model(self) -> nn.Module:
        features = linear().requires_grad_(False)
        features.register_buffer("phase", torch.rand(4))
        twin = copy.deepcopy(features).requires_grad_()
        self.built = Net(lambda net, x: net.head(net.features(x) + net.twin(x)), features=features, twin=twin)
        return self.built

    def data(self, split: str) -> Any:
        return sites(Case())[0].data(split)


def test_random_features_are_the_same_in_the_first_model_and_at_the_sites() -> None:
    task = RandomFeatures()
    history = simulate([task], rounds=1, train={"lr": 1e-9})
    torch.testing.assert_close(history.state_dict()["twin.weight"], task.built.get_parameter("features.weight").cpu())


class Loaded(nn.Sequential):
    """Like a model of transformers, it is loaded in evaluation mode."""

    @classmethod
    def from_pretrained(cls, *parts: nn.Module) -> nn.Module:
        return cls(*parts).eval()


class DropsWithBuffer(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 4)
        self.register_buffer("mask", torch.ones(4))

    def forward(self, input: Tensor) -> Tensor:
        return F.dropout(super().forward(input), training=self.training)


@pytest.mark.release
@pytest.mark.parametrize(
    ("part", "warning"),
    [
        (lambda: Loaded.from_pretrained(linear(), nn.Dropout(), nn.BatchNorm1d(4)), ""),
        (lambda: nn.Sequential(linear(), nn.Dropout(0), nn.LayerNorm(4)).eval(), ""),
        (lambda: nn.Sequential(linear(), nn.BatchNorm1d(4)).requires_grad_(False).eval(), ""),
        (lambda: nn.BatchNorm1d(4, track_running_stats=False).requires_grad_(False), ""),
        (lambda: Loaded.from_pretrained(frozen_norm(), frozen_norm()), ""),
        (lambda: DropsWithBuffer().eval(), "puts the layer '0'"),
        (lambda: nn.Sequential(linear(), nn.Dropout()).requires_grad_(False).eval(), "puts the layer '0.1'"),
    ],
)
def test_only_a_mode_that_matters_is_warned_about(part: Any, warning: str, caplog: pytest.LogCaptureFixture) -> None:
    run(Case(layers(part)))
    assert [warning in message for message in warnings_of(caplog)] == ([True] if warning else [])


def test_whoever_starts_a_run_is_warned_too(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    task = sites(Case(layers(lambda: nn.Dropout().eval())))[0]
    monkeypatch.setattr("murmur.commands.run.first_model.load_task", lambda *_: task)
    with first_model("task", {}, Recipe(name="run", task="task", rounds=1), init=None):
        assert "puts the layer '0'" in caplog.text


def test_built_in_tasks_keep_the_statistics_of_a_frozen_base_without_a_warning() -> None:
    frozen = frozen_norm()
    trained = nn.BatchNorm1d(4)
    model = Logits(Loaded.from_pretrained(frozen, trained))
    assert mode_warnings(model, [frozen]) == []
    model.train()
    assert (frozen.training, trained.training) == (False, True)
