"""The stand-in GPU computes correctly, and fails on the mistakes that CUDA fails on."""

import copy
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F

from murmur.engine.compute.cuda_rules import lenient_kernels
from tests.gpu.usage import skip_on_one_gpu

pytestmark = [pytest.mark.gpu, pytest.mark.stand_in_gpu]

ON_GPU = Path(__file__).parents[1] / "on_gpu.py"


def on_gpu(*shape):
    return torch.rand(shape, device="cuda")


def run_python(*arguments, **variables):
    return subprocess.run([sys.executable, *arguments], env=os.environ | variables, capture_output=True, text=True)


# Mistakes


def bce_under_autocast():
    with torch.autocast("cuda"):
        F.binary_cross_entropy(on_gpu(3), on_gpu(3))


def exceed_memory():
    torch.cuda.set_per_process_memory_fraction(0.0)
    try:
        on_gpu(1)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


MISTAKES = {
    "add": (lambda: on_gpu(3) + torch.ones(3), "same device"),
    "scalar in place": (lambda: torch.tensor(1.0).add_(on_gpu(1)[0]), "same device"),
    "layer": (lambda: nn.Linear(3, 2)(on_gpu(1, 3)), "same device"),
    "convolution": (lambda: nn.Conv1d(1, 1, 1).cuda()(torch.ones(1, 1, 3)), "same device"),
    "cat": (lambda: torch.cat([on_gpu(3), torch.ones(3)]), "same device"),
    "class weights": (lambda: F.cross_entropy(on_gpu(1, 2), on_gpu(1).long(), torch.ones(2)), "same device"),
    "sparse": (lambda: on_gpu(3).add_(torch.ones(3).to_sparse()), "same device"),
    "index": (lambda: torch.ones(3)[on_gpu(2).long()], "indices should be"),
    "numpy": (lambda: on_gpu(3).numpy(), "can't convert cuda:0"),
    "generator": (lambda: torch.randn(3, device="cuda", generator=torch.Generator()), "device type for generator"),
    "pin": (lambda: on_gpu(3).pin_memory(), "cannot pin"),
    "autocast": (bce_under_autocast, "unsafe to autocast"),
    "integer product": (lambda: on_gpu(2, 2).long() @ on_gpu(2, 2).long(), "not implemented for 'Long'"),
    "memory": (exceed_memory, "out of memory"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_fails_as_on_a_gpu(name):
    lenient_kernels.cache_clear()  # an earlier test may have trained, which relaxes a rule of autocast
    make_mistake, message = MISTAKES[name]
    with pytest.raises((RuntimeError, TypeError), match=message):
        make_mistake()


def test_scalars_and_indices_may_be_on_the_cpu():
    doubled = on_gpu(3) * torch.tensor(2.0)
    assert doubled[torch.tensor([0, 2])].is_cuda


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_process_cannot_use_the_device():
    on_gpu(1)
    child = os.fork()
    if child == 0:
        try:
            on_gpu(1)
        except RuntimeError:
            os._exit(7)
        os._exit(0)

    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 7


LASTING_MISTAKES = """
import sys, pytest, torch, torch.distributed as dist

dist.init_process_group("nccl", store=dist.FileStore(sys.argv[1], 1), rank=0, world_size=1)
dist.all_reduce(torch.ones(1, device="cuda"))
with pytest.raises(RuntimeError, match="device type cpu"):
    dist.all_reduce(torch.ones(1))

logits = torch.ones(1, 2, device="cuda")
with pytest.raises(RuntimeError, match="device-side assert"):
    torch.nn.functional.cross_entropy(logits, torch.tensor([2]).cuda())
with pytest.raises(RuntimeError, match="device-side assert"):
    logits.sum()
"""


@pytest.mark.release
def test_nccl_refuses_cpu_tensors_and_a_wrong_class_makes_the_device_unusable(tmp_path):
    process = run_python("-c", LASTING_MISTAKES, tmp_path / "store", GLOO_SOCKET_IFNAME="lo")
    assert process.returncode == 0, process.stderr


# Results


@pytest.mark.parametrize("layer_class", [nn.LSTM, nn.GRU, nn.Conv1d])
@pytest.mark.filterwarnings("ignore:.*cuDNN")
def test_gradients_equal_those_of_the_cpu(layer_class):
    inputs = torch.randn(2, 4, 4)
    cpu_layer = layer_class(4, 4, 1)
    gpu_layer = copy.deepcopy(cpu_layer).cuda()
    gpu_layer = copy.deepcopy(gpu_layer)  # copies storages on the device

    cpu_layer(inputs)[0].log_softmax(-1).square().sum().backward()
    gpu_layer(inputs.cuda())[0].log_softmax(-1).square().sum().backward()

    for expected, parameter in zip(cpu_layer.parameters(), gpu_layer.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad.cpu(), expected.grad)


def test_sparse_gradients_add_up():
    embedding = nn.Embedding(3, 1, sparse=True).cuda()
    for _ in range(2):
        embedding(torch.tensor([1, 2, 1]).cuda()).sum().backward()

    gradient = embedding.weight.grad
    assert gradient.is_sparse and gradient.is_cuda
    assert gradient.to_dense().tolist() == gradient.cpu().to_dense().tolist() == [[0], [4], [2]]


def test_safetensors_are_loaded_to_the_device(tmp_path):
    weight = on_gpu(3)
    save_file({"weight": weight}, tmp_path / "model")
    assert load_file(tmp_path / "model", device="cuda")["weight"].equal(weight)


def test_the_device_has_its_own_random_numbers():
    torch.manual_seed(1)
    cpu_state = torch.get_rng_state()
    numbers = on_gpu(99).cpu()
    assert torch.get_rng_state().equal(cpu_state)
    assert not torch.rand(99).equal(numbers)

    torch.manual_seed(1)
    assert on_gpu(99).cpu().equal(numbers)


# Copies and waits


def download_ones():
    return torch.ones(3, device="cuda").to("cpu", non_blocking=True)


def test_a_non_blocking_download_is_wrong_until_the_host_waits():
    values = download_ones()
    assert values.isnan().all()
    torch.cuda.synchronize()
    assert values.tolist() == [1, 1, 1]


def test_a_non_blocking_upload_sees_an_earlier_download_that_the_host_does_not_see():
    values = download_ones()
    uploaded = values.cuda(non_blocking=True)
    assert values.isnan().all()
    assert uploaded.tolist() == [1, 1, 1]


def test_an_event_finishes_only_the_copies_before_it():
    earlier = download_ones()
    event = torch.cuda.current_stream().record_event()
    later = download_ones()
    event.synchronize()
    assert earlier.tolist() == [1, 1, 1]
    assert later.isnan().all()


def test_waiting_for_another_device_finishes_no_copy():
    skip_on_one_gpu()
    values = download_ones()
    torch.cuda.synchronize(1)
    assert values.isnan().all()


def test_pinned_memory_may_change_only_after_its_upload_has_finished():
    buffer = torch.ones(3).pin_memory()
    buffer.cuda(non_blocking=True)
    torch.cuda.synchronize()
    buffer.fill_(2)

    buffer.cuda(non_blocking=True)
    buffer.fill_(3)
    with pytest.raises(RuntimeError, match="pinned memory was changed"):
        torch.cuda.synchronize()


WAITS = {
    "item": (lambda values: values.sum().item(), 1),
    "download": (lambda values: values.cpu(), 1),
    "upload": (lambda values: torch.ones(1).cuda(), 1),
    "read by mask": (lambda values: values[values >= 0], 1),
    "write by mask": (lambda values: values.index_put_([values >= 0], values * 2), 1),
    "arithmetic": (lambda values: values * 2, 0),
    "non-blocking upload": (lambda values: torch.ones(1).cuda(non_blocking=True), 0),
}


@pytest.mark.parametrize("name", WAITS)
def test_waits_for_the_device_are_counted(name):
    operation, expected_waits = WAITS[name]
    waits_before = torch.stand_in.waits
    operation(on_gpu(3))
    assert torch.stand_in.waits - waits_before == expected_waits


def test_a_wait_warns_or_fails_on_request():
    try:
        torch.cuda.set_sync_debug_mode("warn")
        with pytest.warns(UserWarning, match="synchronizing"):
            on_gpu(1).item()
        torch.cuda.set_sync_debug_mode("error")
        with pytest.raises(RuntimeError, match="synchronizing"):
            on_gpu(1).item()
    finally:
        torch.cuda.set_sync_debug_mode("default")


# Starting


@pytest.mark.release
def test_a_program_can_hide_gpus_before_it_imports_torch():
    program = "import os; os.environ['CUDA_VISIBLE_DEVICES'] = '1'; import torch; print(torch.cuda.device_count())"
    assert run_python("-c", program, STAND_IN_GPUS="2").stdout == "1\n"


@pytest.mark.release
@pytest.mark.parametrize(
    ("variables", "remedy"),
    [({"PATH": ""}, "Install g++"), ({"CUDA_VISIBLE_DEVICES": ""}, "unset CUDA_VISIBLE_DEVICES")],
)
def test_a_command_does_not_run_without_any_kind_of_gpu(variables, remedy):
    process = run_python(ON_GPU, sys.executable, "-c", "print('ran')", **variables)
    assert (process.returncode, process.stdout) == (1, "")
    assert remedy in process.stderr
