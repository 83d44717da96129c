"""A workaround that makes MKL choose its CPU kernels before several threads need them."""


def settle() -> None:
    """Let MKL detect the processor in a single thread; imports torch.

    MKL's exp, log, sqrt, tanh and others detect the processor at the first call in a process, with two writes to one
    number. A thread that reads it between these writes uses the kernels of another processor once: exp is then wrong by
    up to 1.5e-4 instead of 1e-7, and the run is not reproducible. Observed in a simulation with two threads.
    Source: github.com/pytorch/pytorch/issues/188792, MKL 2024.2.
    """
    import torch

    for dtype in (torch.float32, torch.float64):
        matrix = torch.ones(2, 2, dtype=dtype)
        torch.mm(matrix, matrix.exp())
