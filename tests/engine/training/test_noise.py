"""DP-SGD's noise: its formula, its tails, and that each element gets its own, on the CPU and on a GPU."""

import math
import os

import numpy as np
import pytest
import torch

from murmur.engine.compute.randomness import SecureRandom
from murmur.engine.training import noise
from murmur.engine.training.noise import GaussianNoise, box_muller

KEY = bytes(range(32))


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request):
    return torch.device(request.param)


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(noise, "CPU_CHUNK", 1000)
    monkeypatch.setattr(noise, "GPU_CHUNK", 1000)


@pytest.fixture
def known_key(monkeypatch):
    monkeypatch.setattr(os, "urandom", lambda count: KEY[:count])


def textbook_normals(random, count):
    """Box-Muller on the next unsigned words of a stream."""
    pairs = (count + 1) // 2
    uniform = (random.words(2 * pairs) + 0.5) / 2.0**64
    radius = np.sqrt(-2 * np.log(uniform[:pairs]))
    angle = 2 * np.pi * uniform[pairs:]
    return torch.from_numpy(np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count])


@pytest.mark.usefixtures("small_chunks", "known_key")
def test_chunks_and_steps_take_consecutive_words_of_one_keystream(device):
    generator = GaussianNoise(std=3.0)
    steps = torch.ones(2, 2501, dtype=torch.float64, device=device)
    for step in steps:
        generator.add_to(step)

    random = SecureRandom(KEY)
    normals = torch.cat([textbook_normals(random, count) for count in 2 * [1000, 1000, 501]])
    torch.testing.assert_close(steps.flatten().cpu(), 1 + 3 * normals, rtol=0, atol=1e-11)


@pytest.mark.usefixtures("small_chunks", "known_key")
def test_only_the_sum_is_rounded_to_float32(device):
    values = torch.linspace(-1, 1, 1000)
    noisy = values.to(device, copy=True)
    GaussianNoise(std=0.3).add_to(noisy)
    exact = values.double() + 0.3 * textbook_normals(SecureRandom(KEY), 1000)
    assert noisy.cpu().equal(exact.float())


def test_all_64_bits_of_a_word_decide_the_radius(device):
    # As unsigned numbers, the radii's words are 0, 1, 2^63 and 2^64 - 1. All angles are 0.
    words = torch.tensor([0, 1, -(2**63), -1, 0, 0, 0, 0], device=device)
    radii = box_muller(words, torch.empty_like(words, dtype=torch.float64))[:4]
    uniforms = [0.5 / 2**64, 1.5 / 2**64, 0.5, 1.0]
    assert radii.tolist() == pytest.approx([math.sqrt(-2 * math.log(uniform)) for uniform in uniforms])
    assert radii[0] > 9.4


def test_a_large_vector_gets_independent_normal_numbers_and_so_does_the_next_one(device):
    count = noise.GPU_CHUNK + 1001
    first, second = torch.zeros(2, count, dtype=torch.float64, device=device)
    GaussianNoise(std=2.0).add_to(first)
    GaussianNoise(std=2.0).add_to(second)

    normals = torch.cat([first, second]).cpu().numpy() / 2
    error = 1 / math.sqrt(len(normals))
    assert len(normals) - len(np.unique(normals)) <= 2  # two values are equal by chance once in 10,000 runs
    assert abs(normals.mean()) < 6 * error
    assert abs((normals**2).mean() - 1) < 6 * math.sqrt(2) * error
    assert abs((normals**4).mean() - 3) < 6 * math.sqrt(96) * error


@pytest.mark.gpu
@pytest.mark.usefixtures("small_chunks")
def test_the_host_waits_only_when_it_is_too_many_uploads_ahead_of_a_slow_gpu(monkeypatch):
    awaited = []

    class Unfinished:
        def record(self, stream):
            pass

        def query(self):
            return False

        def synchronize(self):
            awaited.append(self)

    monkeypatch.setattr(torch.cuda, "Event", Unfinished)
    generator = GaussianNoise(std=1.0)
    generator.add_to(torch.zeros(1000 * noise.MAX_UPLOADS, device="cuda"))
    assert not awaited
    generator.add_to(torch.zeros(3000, device="cuda"))
    assert len(awaited) == 3
