"""Random numbers: reproducible ones with a seed for each purpose, and unpredictable ones."""

import random
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator

from murmur.privacy.masks import Keystream
from murmur.protocol.encoding import canonical_json, sha256_hex

from .undo import untraced

AES_BYTES = 1 << 18  # maximum per call of `Keystream.into`
TWISTER_WORDS = 624  # of 32 bits each: the state of the Mersenne Twister, which all three global generators are
TWISTER_OFFSET = 3  # in torch's state, as 64-bit numbers: the seed and the position come first, then the words


def derive_seed(*parts: int | str) -> int:
    """Return a unique 63-bit seed for these parts, the same on every machine."""
    digest = sha256_hex(canonical_json(list(parts)))
    return int(digest[:16], 16) >> 1


@contextmanager
def seeded(seed: int, device: torch.device) -> Generator[None]:
    """Seed the global generators of torch, numpy and Python inside the block, and restore them afterwards.

    Dropout and augmentation use these. They belong to the process, so two threads can't train at the same time.
    """
    with untraced(RandomState(device)):
        seed_all(seed, device)
        yield


@contextmanager
def secretly_seeded(key: bytes, device: torch.device) -> Generator[Callable[[str], bool]]:
    """Like `seeded`, but the generators' whole state follows from a 32-byte key.

    A seed would not do: torch's CPU generator and NumPy use only 32 of its bits, and these can all be tried.

    Yields:
        A function that returns whether the block has seeded the generator of "torch" or of "numpy" again.
    """
    stream = SecureRandom(key)
    seed = int(stream.words(1)[0])
    numpy_generator = np.random.MT19937(stream.words(4))

    def was_reseeded(library: str) -> bool:
        if library == "torch":
            return torch.initial_seed() != seed
        return not numpy_generator.seed_seq  # `np.random.seed` removes it

    with seeded(seed, device):  # a GPU's generator uses all 64 bits
        _fill_twister(torch.default_generator, stream)
        random.seed(stream.words(4).tobytes())
        with using_numpy_generator(numpy_generator):
            yield was_reseeded


def secret_generator(key: bytes, device: torch.device) -> torch.Generator:
    """Return a generator whose whole state follows from a 32-byte key."""
    stream = SecureRandom(key)
    generator = torch.Generator(device).manual_seed(int(stream.words(1)[0]))
    if device.type == "cpu":
        _fill_twister(generator, stream)
    return generator


def _fill_twister(generator: torch.Generator, stream: SecureRandom) -> None:
    state = generator.get_state()
    twister_words = state.numpy().view(np.uint64)[TWISTER_OFFSET : TWISTER_OFFSET + TWISTER_WORDS]
    twister_words[:] = stream.words(TWISTER_WORDS) >> np.uint64(32)
    generator.set_state(state)


@contextmanager
def using_numpy_generator(generator: np.random.MT19937) -> Generator[None]:
    """Make this NumPy's global generator inside the block, so that a seed there does not mark the outer one."""
    previous = get_bit_generator()
    set_bit_generator(generator)
    try:
        yield
    finally:
        set_bit_generator(previous)


class RandomState:
    """The state of the global generators of Python, numpy and torch, with that of one GPU."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._python = random.getstate()
        self._numpy = np.random.get_state()
        self._cpu = torch.get_rng_state()
        self._gpu = torch.cuda.get_rng_state(device) if device.type == "cuda" else None

    def restore(self) -> None:
        random.setstate(self._python)
        np.random.set_state(self._numpy)
        torch.set_rng_state(self._cpu)
        if self._gpu is not None:
            torch.cuda.set_rng_state(self._gpu, self._device)


def draws_random_numbers(call: Callable[[], object], device: torch.device) -> bool:
    """Return whether a function uses a global generator. All of them keep their state."""

    def next_numbers() -> tuple[float, ...]:
        on_device = float(torch.rand((), device=device))
        return random.random(), float(np.random.random()), float(torch.rand(())), on_device

    with untraced(RandomState(device)):
        expected = next_numbers()
    with untraced(RandomState(device)):
        call()
        return next_numbers() != expected


def data_seed(client: str, split: str) -> int:
    """Return the seed for a task's `data(split)`, so that it draws the same numbers in any job and on any rank."""
    return derive_seed("data", client, split)


def seeded_for_data(client: str, split: str, device: torch.device) -> AbstractContextManager[None]:
    return seeded(data_seed(client, split), device)


def seed_all(seed: int, device: torch.device) -> None:
    """Seed the global generators, for consecutive jobs inside `seeded`, which restores them."""
    # torch.manual_seed also records a stack trace for every possible kind of device, 1 ms each time.
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        with torch.cuda.device(device):
            torch.cuda.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % (1 << 32))


class SecureRandom:
    """Random numbers that are unpredictable without the key: AES-256-CTR, as for masks; reproducible with it.

    `number` selects one of 2^64 streams of a key, which never overlap.
    """

    def __init__(self, key: bytes, number: int = 0) -> None:
        self._stream = Keystream(key, counter=number << 64)

    def words(self, count: int) -> np.ndarray[Any, np.dtype[np.uint64]]:
        """Return the stream's next `count` integers, uniform in [0, 2^64)."""
        buffer = bytearray(8 * count)
        self.fill(memoryview(buffer))
        return np.frombuffer(buffer, "<u8")

    def fill(self, buffer: memoryview) -> None:
        """Overwrite a contiguous buffer with the stream's next bytes."""
        buffer = buffer.cast("B")
        for start in range(0, len(buffer), AES_BYTES):
            self._stream.into(buffer[start : start + AES_BYTES])
