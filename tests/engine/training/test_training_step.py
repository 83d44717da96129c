"""The training step, and jobs without files."""

import warnings

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from murmur.engine.compute.micro_batch import MicroBatch
from murmur.engine.local.rule import LocalRule
from murmur.engine.session import Session
from murmur.engine.training.optimizer_step import Stepper
from murmur.engine.training.rank_training import train_model, training_data
from murmur.engine.training.training_step import TrainingStep
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train


def squared_error(output: torch.Tensor, target: torch.Tensor, denominator: float | None) -> torch.Tensor:
    return (output - target).square().sum()


def test_a_batch_in_two_pieces_is_one_step_of_its_mean() -> None:
    model = nn.Linear(2, 1, bias=False)
    nn.init.ones_(model.weight)
    inputs, target = torch.tensor([[1.0, 0.0], [0.0, 1.0], [1.0, 1.0]]), torch.zeros(3, 1)
    stepper = Stepper([*model.parameters()], Train(lr=0.5, precision="fp32"), LocalRule(), torch.device("cpu"))
    step = TrainingStep(model, squared_error, stepper, torch.device("cpu"))
    losses = step([MicroBatch(inputs[:2], target[:2], 1 / 3), MicroBatch(inputs[2:], target[2:], 1 / 3)])
    assert [float(loss) for loss in losses] == [2.0, 4.0]
    # The gradient of each weight is 2 / 3 * (1 + 2): from its own example, and from the shared one.
    assert torch.allclose(model.weight, torch.tensor([[0.0, 0.0]]), atol=1e-6)


class Adapted(nn.ModuleDict):
    """An adapter after a frozen layer, in a checkpoint, and a head."""

    def __init__(self, reentrant: bool) -> None:
        super().__init__({name: nn.Linear(2, 2) for name in ("frozen", "adapter", "head")})
        self.frozen.requires_grad_(False)
        self.reentrant = reentrant

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(checkpoint(self.adapter, self.frozen(inputs), use_reentrant=self.reentrant))


def adapter_moves(model: Adapted) -> bool:
    before, cpu = model.adapter.bias.clone(), torch.device("cpu")
    stepper = Stepper([p for p in model.parameters() if p.requires_grad], Train(precision="fp32"), LocalRule(), cpu)
    TrainingStep(model, squared_error, stepper, cpu)([MicroBatch(torch.ones(1, 2), torch.ones(1, 2), 1)])
    return not model.adapter.bias.equal(before)


@pytest.mark.filterwarnings("ignore:None of the inputs")
def test_an_adapter_that_would_never_move_is_refused() -> None:
    assert adapter_moves(Adapted(reentrant=False))
    with pytest.raises(OperatorError, match=r"'adapter.weight' gets no gradient.*use_reentrant=False"):
        adapter_moves(model := Adapted(reentrant=True))
    model.adapter.requires_grad_(False)
    assert not adapter_moves(model)


def test_other_warnings_are_not_repeated_for_each_simulated_client() -> None:
    (model := Adapted(reentrant=False)).head.register_forward_hook(lambda *_: warnings.warn("own", stacklevel=1))
    with warnings.catch_warnings(record=True, action="default") as shown:
        assert all(adapter_moves(model) for _ in range(5))
    assert [str(one.message) for one in shown] == ["own"] * 2  # in the check, and once after it


class Halved(LocalRule):
    """A local algorithm that halves every gradient."""

    def before_clipping(self, parameters, loss_scale=None) -> None:
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad /= 2


def test_a_model_is_trained_without_an_update_or_a_checkpoint(task, make_job) -> None:
    job, session = make_job(lr=0.2, batch_size=16, precision="fp32"), Session()
    session.load(task(), job)
    dataset, examples = training_data(session, job)
    first = {name: t.clone() for name, t in session.module.state_dict().items()}

    def moved(lr: float, local: type[LocalRule]) -> dict[str, torch.Tensor]:
        session.module.load_state_dict(first)
        told = make_job(lr=lr, batch_size=16, precision="fp32")
        schedule = session.schedule(told, dataset, examples)
        trained = train_model(session, told, dataset, schedule, local=local())
        assert (trained.steps, trained.loss[1]) == (4, 63)
        return {name: t - first[name] for name, t in session.module.state_dict().items()}

    halved, half_rate = moved(0.2, Halved), moved(0.1, LocalRule)
    assert max(float((halved[n] - t).abs().max()) for n, t in half_rate.items()) < 1e-6
    assert max(float(t.abs().max()) for t in halved.values()) > 1e-3
    assert not job.update.exists()
