"""A criterion runs on the model's device, and the checks before a training don't disturb it or the GPU."""

import warnings

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.clients.trainer.trainer import Trainer, TrainerFailed
from murmur.engine.compute.cuda_rules import ASSERTION_ADVICE, DEVICE_ADVICE, lenient_kernels
from murmur.engine.compute.ranks import Ranks
from murmur.engine.session import Session
from murmur.protocol.errors import OperatorError
from tests.gpu import batch_tasks
from tests.gpu.training import GPU, assert_alike, make_job, memory_limit, train
from tests.gpu.usage import without_gpu

pytestmark = pytest.mark.gpu

FEATURES = 3 * torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(16) % 2
WEIGHTS = torch.tensor([1.0, 3.0])


class Task:
    def __init__(self, criterion=None, *, last_layer=nn.Identity, targets=CLASSES, **members):
        self.criterion = criterion
        self.last_layer = last_layer
        self.targets = targets
        vars(self).update(members)

    def model(self):
        return nn.Sequential(nn.Linear(4, 2), self.last_layer())

    def data(self, split):
        return TensorDataset(FEATURES, self.targets)


def penalized(weights):
    return lambda output, target: F.cross_entropy(output, target, weights) + 0.01 * output.square().mean()


class Penalized(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.CrossEntropyLoss(WEIGHTS.clone())

    def forward(self, output, target):
        return self.inner(output, target) + 0.01 * output.square().mean()


def test_a_function_may_hold_its_weights_on_the_gpu_as_in_a_script():
    assert_alike(train(Task(penalized(WEIGHTS.to(GPU)))), train(Task(penalized(WEIGHTS)), "cpu"))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("home", ["cpu", GPU])
@pytest.mark.parametrize("make_criterion", [Penalized, lambda: nn.CrossEntropyLoss(WEIGHTS.clone())])
def test_a_module_works_from_any_device_and_stays_there(make_criterion, home):
    criterion = make_criterion().to(home)
    assert_alike(train(Task(criterion), micro_batch=3), train(Task(make_criterion()), "cpu"))
    assert [buffer.device for buffer in criterion.buffers()] == [torch.device(home)]


@pytest.mark.release
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="PyTorch 2.16 has no TorchScript")
def test_a_scripted_module_works_too():
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated
        criterion = torch.jit.script(Penalized())
    assert_alike(train(Task(criterion), micro_batch=3), train(Task(Penalized()), "cpu"))
    assert criterion.inner.weight.is_cpu


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("home", ["cpu", GPU])
@pytest.mark.parametrize("make_criterion", [Penalized, lambda: nn.CrossEntropyLoss(WEIGHTS.clone())])
def test_class_weights_that_change_between_rounds_take_effect(make_criterion, home):
    criterion = make_criterion().to(home)
    task = Task(criterion)
    session = Session(Ranks.alone(GPU))
    train(task, session)
    next(criterion.buffers())[0] = 9

    changed = make_criterion()
    next(changed.buffers())[0] = 9
    assert_alike(train(task, session), train(Task(changed), "cpu"))


class WithHead(nn.Linear):
    """Returns one of its modules for the loss to call, as models with a CRF do."""

    def __init__(self):
        super().__init__(4, 2)
        self.head = nn.Linear(2, 2)

    def forward(self, features):
        return super().forward(features), self.head


def test_a_module_in_the_output_stays_on_the_gpu_and_trains():
    def loss(output, target):
        features, head = output
        return F.cross_entropy(head(features), target, reduction="sum")

    on_gpu = simulate([Task(loss=loss, model=WithHead)], rounds=2, backend="sequential").state_dict()
    with without_gpu():
        on_cpu = simulate([Task(loss=loss, model=WithHead)], rounds=2, backend="sequential").state_dict()
    torch.testing.assert_close(on_gpu, on_cpu)


class MasksBySize(nn.Module):
    def __init__(self):
        super().__init__()
        self.masks = {}

    def forward(self, output, target):
        mask = self.masks.setdefault(len(output), torch.eye(len(output), device=output.device))
        return (mask @ F.cross_entropy(output, target, reduction="none")).mean()


def test_the_probes_leave_nothing_in_a_criterions_cache():
    def make_task():
        return Task(MasksBySize(), count=len)

    assert_alike(train(make_task(), micro_batch=6), train(make_task(), "cpu"))


def test_a_module_may_be_the_summed_loss():
    task = Task(loss=nn.CrossEntropyLoss(WEIGHTS, reduction="sum"), count=lambda target: WEIGHTS[target].sum())
    assert_alike(train(task), train(Task(nn.CrossEntropyLoss(WEIGHTS)), "cpu"))


def test_a_tensor_on_the_wrong_device_is_explained_and_the_remedies_work():
    with pytest.raises(RuntimeError, match="same device") as raised:
        train(Task(penalized(WEIGHTS)))
    assert raised.value.__notes__ == [DEVICE_ADVICE]

    def on_the_outputs_device(output, target):
        return penalized(torch.tensor([1.0, 3.0], device=output.device))(output, target)

    assert_alike(train(Task(on_the_outputs_device)), train(Task(Penalized()), "cpu"))


def test_numpy_in_metrics_is_explained_and_the_remedy_works():
    with pytest.raises(TypeError, match="can't convert cuda") as raised:
        train(Task(Penalized(), metrics=lambda output, target: {"score": (output.numpy().sum(), len(target))}))
    assert raised.value.__notes__ == [DEVICE_ADVICE]

    task = Task(
        Penalized(), metrics=lambda output, target: {"score": (output.float().cpu().numpy().sum(), len(target))}
    )
    assert_alike(train(task), train(task, "cpu"))
    assert "score" in train(task, precision="bf16").metrics


def test_a_criterion_in_half_precision_may_be_a_mean_over_many_values():
    task = Task(lambda output, target: (output - 5).abs().mean(), count=lambda target: 100_000 * len(target))
    assert_alike(train(task, precision="fp16"), train(task, "cpu"), within=0.01)


def test_a_class_out_of_range_is_explained_and_the_cpu_names_it(tmp_path):
    """The GPU is unusable afterwards, so a process of its own trains."""
    task = f"{batch_tasks.__file__}:WrongClass"
    with Trainer(task, {}, processes=1, workdir=tmp_path) as trainer, pytest.raises(TrainerFailed) as raised:
        trainer.run(make_job(batch_tasks.WrongClass(), tmp_path))
    assert ASSERTION_ADVICE in raised.value.detail

    with pytest.raises(IndexError, match="Target 2 is out of bounds"):
        train(batch_tasks.WrongClass(), "cpu")


def test_each_method_is_called_on_the_device_that_the_manual_names():
    devices = []

    def record(name, result):
        def method(*arguments):
            devices.append((name, arguments[-1].device.type))
            return result(*arguments)

        return method

    task = Task(
        penalized(None),
        count=record("count", len),
        metrics=record("metrics", lambda output, target: {}),
        scores=record("scores", lambda output, target: {}),
    )
    train(task, micro_batch=4)
    assert set(devices) == {("count", "cpu"), ("metrics", "cuda"), ("scores", "cpu")}


@pytest.mark.release
def test_the_loss_of_more_test_data_than_the_gpu_holds_is_computed_on_the_cpu():
    class Many(Task):
        def data(self, split):
            repeats = 300 if split == "test" else 1
            return TensorDataset(FEATURES.repeat(repeats, 1), CLASSES.repeat(repeats))

    def pairwise(weights):  # the 4,800 test examples need 92 MB
        return lambda output, target: (output @ (weights * output).T).mean() + F.cross_entropy(output, target)

    with memory_limit(50e6):
        on_gpu = train(Many(pairwise(WEIGHTS.to(GPU))), batch_size=400, lr=0.01)
    assert_alike(on_gpu, train(Many(pairwise(WEIGHTS)), "cpu", batch_size=400, lr=0.01))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_bce_loss_trains_in_half_precision_with_a_warning_whose_remedies_work(precision, caplog):
    targets = F.one_hot(CLASSES).float()
    of_probabilities = Task(nn.BCELoss(), last_layer=nn.Sigmoid, targets=targets)
    exact = train(of_probabilities)
    assert train(Task(nn.BCEWithLogitsLoss(), targets=targets), precision=precision).distance(exact) < 0.02
    assert not caplog.records

    assert train(of_probabilities, precision=precision).distance(exact) < 0.1
    assert "use nn.BCEWithLogitsLoss" in caplog.text


def bce_of_tanh(weights):
    def loss(output, target):  # valid for every output of the model, but not for the probe's altered ones
        return F.binary_cross_entropy((output + 1) / 2, target, weights, reduction="sum")

    return Task(loss=loss, last_layer=nn.Tanh, targets=F.one_hot(CLASSES).float())


def indices_into_the_batch(weights):
    def collate(items):
        return torch.stack([features for features, _ in items]), torch.arange(len(items))

    def loss(output, target):  # for a part of a batch, the targets are out of range
        return F.cross_entropy(output @ (weights * output).T, target, reduction="sum")

    return Task(loss=loss, collate=collate)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("make_task", [bce_of_tanh, indices_into_the_batch])
def test_probing_a_loss_does_not_trigger_an_assertion_on_the_gpu(make_task):
    assert_alike(train(make_task(WEIGHTS.to(GPU))), train(make_task(WEIGHTS), "cpu"))


def test_a_loss_may_keep_constants_on_the_device_of_its_first_call():
    def make_task():
        constants = {}

        def loss(output, target):
            weights = constants.setdefault("weights", WEIGHTS.to(output.device))
            return (F.cross_entropy(output, target, reduction="none") * weights[target] * weights.sum()).sum()

        return Task(loss=loss, data=lambda split: TensorDataset(FEATURES, CLASSES) if split == "train" else None)

    assert_alike(train(make_task()), train(make_task(), "cpu"))


class Counting(Penalized):
    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, output, target):
        self.calls += output.numel()
        return super().forward(output, target) * (1 + self.calls / 100)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("micro_batch", [0, 1])
def test_a_criterion_with_a_buffer_that_changes_trains_as_on_a_cpu(micro_batch):
    assert_alike(train(Task(Counting()), micro_batch=micro_batch), train(Task(Counting()), "cpu"))


class Centered(nn.Module):
    def forward(self, output):
        return output - output.mean(0)


def mean_with_one_hot_in_place():
    def loss(output, target):
        one_hot = torch.zeros(output.shape, device=GPU)
        one_hot.scatter_(1, target[:, None], 1.0)
        return -(one_hot * output.log_softmax(1)).mean()

    return Task(loss=loss)


def mean_as_loss():
    weights = WEIGHTS.to(GPU)
    return Task(loss=lambda output, target: F.cross_entropy(output, target, weights))


@pytest.mark.matrix(at_most=3)
@pytest.mark.filterwarnings("ignore:Using a target size")
@pytest.mark.parametrize("micro_batch", [1, 4])
@pytest.mark.parametrize(
    ("make_task", "message"),
    [
        (mean_as_loss, "looks like a mean"),
        (mean_with_one_hot_in_place, "looks like a mean"),
        (lambda: Task(nn.MSELoss(), model=lambda: nn.Linear(4, 1), targets=CLASSES.float()), "with every target"),
        (lambda: Task(lambda output, y: F.cross_entropy(output, y, WEIGHTS), last_layer=Centered), "other gradients"),
    ],
)
def test_the_checks_refuse_on_a_gpu_what_they_refuse_on_a_cpu(make_task, message, micro_batch):
    with pytest.raises(OperatorError, match=message):
        train(make_task(), micro_batch=micro_batch)


def test_a_simulation_leaves_the_rules_of_the_callers_process_as_they_were(monkeypatch):
    lenient_kernels.cache_clear()
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)  # torch's default
    allowed_tf32 = []

    def metrics(output, target):
        if output.is_cuda:
            allowed_tf32.append(torch.backends.cudnn.allow_tf32)
        return {}

    simulate([Task(Penalized(), metrics=metrics) for _ in range(2)], rounds=1)
    assert allowed_tf32 and not any(allowed_tf32)
    assert torch.backends.cudnn.allow_tf32
    with torch.autocast("cuda"), pytest.raises(RuntimeError, match="unsafe to autocast"):
        F.binary_cross_entropy(torch.ones(1, device=GPU), torch.ones(1, device=GPU))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("precision", ["ieee", "tf32"])
def test_a_simulation_accepts_and_keeps_the_newer_setting_for_tf32(precision):
    convolutions = torch.backends.cudnn.conv
    torch.backends.cudnn.allow_tf32 = precision == "ieee"  # the opposite
    convolutions.fp32_precision = precision
    try:
        simulate([Task(Penalized()) for _ in range(2)], rounds=1)
        assert convolutions.fp32_precision == precision
    finally:
        torch.backends.cudnn.allow_tf32 = False
