"""Gaussian noise from a cryptographic generator, for DP-SGD.

The host makes only the random bits, with AES-256-CTR. The device that holds the gradient turns them into normal numbers
and adds these, both in float64. So the host makes a step's bits while a GPU still computes that step's gradient.

D = elements of the gradient, C = elements of a chunk of it, P = pairs of numbers for a chunk
"""

import math
import os
from collections import deque

import torch
from torch import Tensor

from ..compute.devices import CPU
from ..compute.randomness import SecureRandom

CPU_CHUNK = 1 << 15  # elements; the intermediate results stay in the processor's cache
GPU_CHUNK = 1 << 20  # elements; each chunk costs a dozen kernel launches
MAX_UPLOADS = 32  # unfinished at a time, which limits the pinned memory to 32 * 8 * GPU_CHUNK bytes, 256 MiB


class GaussianNoise:
    """Independent normal numbers with the standard deviation `std`, under a new secret key.

    No number is used twice: each comes from the next bits of one keystream, and neither bits nor key are ever saved.
    """

    def __init__(self, std: float) -> None:
        self.std = std
        self._random = SecureRandom(os.urandom(32))
        self._uploads: deque[torch.cuda.Event] = deque()  # the ends of unfinished uploads, oldest first

    def add_to(self, values_D: Tensor) -> None:
        """Add new noise to a vector in place. Only the sum is rounded to the vector's type."""
        chunks = values_D.split(GPU_CHUNK if values_D.is_cuda else CPU_CHUNK)
        # All chunks use the same memory. On a CPU, page faults in new memory would take as long as the arithmetic.
        all_words = torch.empty(_even(len(chunks[0])), dtype=torch.int64, device=values_D.device)
        all_scratch = torch.empty_like(all_words, dtype=torch.float64)

        for chunk_C in chunks:
            size = len(chunk_C)
            words = all_words[: _even(size)]
            scratch = all_scratch[: _even(size)]
            self._fill(words)
            normal_C = box_muller(words, scratch)[:size]
            sum_C = scratch[:size].copy_(chunk_C).add_(normal_C, alpha=self.std)
            chunk_C.copy_(sum_C)

    def _fill(self, words: Tensor) -> None:
        """Overwrite a tensor with the keystream's next words."""
        if words.is_cpu:
            self._random.fill(words.numpy().data)
            return

        self._limit_uploads()
        # Each upload gets its own buffer. Torch reuses pinned memory only after its copy has finished.
        pinned_words = torch.empty(len(words), dtype=torch.int64, device=CPU, pin_memory=True)
        self._random.fill(pinned_words.numpy().data)
        words.copy_(pinned_words, non_blocking=True)

        upload_end = torch.cuda.Event()
        upload_end.record(torch.cuda.current_stream(words.device))
        self._uploads.append(upload_end)

    def _limit_uploads(self) -> None:
        """Wait for the oldest upload if the host is MAX_UPLOADS ahead. The GPU still has the later ones to work on."""
        while self._uploads and self._uploads[0].query():
            self._uploads.popleft()
        if len(self._uploads) == MAX_UPLOADS:
            self._uploads.popleft().synchronize()


def box_muller(words: Tensor, scratch: Tensor) -> Tensor:
    """Turn uniform integers into as many independent standard normal numbers, as float64 in the memory of `words`.

    The radius comes from a 64-bit uniform number, so values up to 9.4 standard deviations occur.

    Source: Box and Muller 1958, "A Note on the Generation of Random Normal Deviates", doi:10.1214/aoms/1177706645.

    Args:
        words: 2 P values of int64: one for each pair's radius, then one for each pair's angle.
        scratch: 2 P values of float64, which are overwritten.
    """
    # Uniform in [-1/2, 1/2], and never 0. Processors convert signed words several times faster than unsigned ones.
    uniform = scratch.copy_(words).add_(0.5).mul_(2.0**-64)
    for_radius_P, for_angle_P = uniform.chunk(2)
    normal = words.view(torch.float64)
    first_P, second_P = normal.chunk(2)

    # Adding 1 to the negative half gives (0, 1]. The numbers near 0, which make the tail, keep all their bits.
    for_radius_P -= torch.floor(for_radius_P, out=first_P)
    radius_P = for_radius_P.log_().mul_(-2).sqrt_()
    angle_P = for_angle_P.mul_(2 * math.pi)

    torch.cos(angle_P, out=first_P).mul_(radius_P)
    torch.sin(angle_P, out=second_P).mul_(radius_P)
    return normal


def _even(count: int) -> int:
    return count + count % 2
