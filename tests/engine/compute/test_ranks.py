import pytest
import torch

from murmur.engine.compute import ranks as module
from murmur.engine.compute.ranks import Ranks, Vote, out_of_memory
from murmur.protocol.errors import OperatorError


def rank(number: int, world: int = 2) -> Ranks:
    return Ranks(rank=number, world=world, device=torch.device("cpu"))


def test_a_single_rank_sums_to_itself_and_decides_alone_when_to_stop():
    assert rank(0, 1).sum([1, 2.5]) == [1.0, 2.5]
    wishes = iter([False, True])
    stop = Vote(rank(0, 1), lambda: next(wishes))
    assert [stop.decided(1), stop.decided(2)] == [False, True]


def test_rank_0_decides_and_the_others_follow_at_the_same_steps(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(module, "monotonic", lambda: clock[0])
    words: list[torch.Tensor] = []
    follow: list[torch.Tensor] = []

    def broadcast(word, src):
        assert src == 0
        if speaking == 0:
            words.append(word.clone())
        else:
            word.copy_(follow.pop(0))

    monkeypatch.setattr(module.dist, "broadcast", broadcast)
    speaking = 0
    leader = Vote(rank(0), lambda: clock[0] > 1.0)
    decided: list[int] = []
    for step in range(1, 10_000):
        clock[0] += 0.001  # 250 steps between two checks, once the speed is known
        if leader.decided(step):
            decided.append(step)
            break
    assert 1000 < decided[0] <= 1000 + 260
    assert len(words) < 20  # checking at every step would be a thousand

    speaking, follow = 1, [*words]
    follower = Vote(rank(1), lambda: False)
    stopped = next(step for step in range(1, 10_000) if follower.decided(step))
    assert (stopped, follow) == (decided[0], [])


@pytest.mark.gpu
def test_two_ranks_do_not_share_a_gpu(tmp_path):
    gpus = torch.cuda.device_count()
    with pytest.raises(OperatorError, match=f"{gpus + 1} processes on {gpus} GPUs"):
        Ranks.join(0, gpus + 1, tmp_path / "rendezvous")


@pytest.mark.parametrize(
    ("message", "is_full"),
    [
        ("CUDA error: out of memory", True),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", True),
        ("cuDNN error: CUDNN_STATUS_ALLOC_FAILED", True),
        ("NCCL error: unhandled cuda error ... Cuda failure 2 'out of memory'", True),
        ("[enforce fail at alloc_cpu.cpp:117] DefaultCPUAllocator: can't allocate memory", True),
        ("CUDA error: an illegal memory access was encountered", False),
    ],
)
def test_every_library_s_words_for_a_full_memory_are_known(message: str, is_full: bool):
    assert out_of_memory(RuntimeError(message)) is is_full
    assert out_of_memory(torch.AcceleratorError(message)) is is_full
