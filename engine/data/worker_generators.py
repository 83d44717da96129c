"""Gives a data set's own random generators new numbers in each loader process.

A loader process starts with a copy of the data set, whose generators have not advanced since the last round. torch
seeds only the global generators there, so augmentations such as MONAI's would draw the same numbers again.
"""

import random
import sys
from typing import Any

import numpy as np
import torch
from torch.utils.data import get_worker_info

from ..compute.snapshot import GENERATORS, is_torch_or_python, mutable_parts

LEVELS = 16  # a generator is four or five objects below a data set, and wrappers and nested transforms add more
WORDS = 4  # of 32 bits, that a generator contributes to its new state


def renew_generators(_worker_number: int) -> None:
    """Reseed the generators of this loader process's data set. It is a `worker_init_fn`."""
    worker = get_worker_info()
    assert worker is not None, "torch calls this in a loader process"
    for generator in generators_of(worker.dataset):
        _reseed(generator, worker.seed)


def generators_of(dataset: Any) -> list[Any]:
    """Return the generators in a data set and its transforms, in their classes, and in the files of these classes."""
    parts = mutable_parts([dataset], levels=LEVELS)
    classes = {base for part in parts for base in type(part).__mro__ if not is_torch_or_python(base)}
    files = {sys.modules[owner.__module__] for owner in classes if owner.__module__ in sys.modules}

    candidates = [*parts, *(value for owner in (*classes, *files) for value in vars(owner).values())]
    generators = {id(value): value for value in candidates if _is_seeded_generator(value)}
    return list(generators.values())


def _is_seeded_generator(value: Any) -> bool:
    kind = type(value)  # `isinstance` would ask proxies and lazy objects for their class
    if issubclass(kind, torch.Generator):
        return value.device.type == "cpu"  # a loader process can't use a GPU
    return issubclass(kind, GENERATORS) and kind is not random.SystemRandom


def _reseed(generator: Any, worker_seed: int) -> None:
    """Give a generator a state that follows from the worker's seed and from its own next numbers.

    A secret generator thus stays secret. Two with the same state, as for an image and its mask, stay equal.
    """
    if isinstance(generator, torch.Generator):
        own_words = torch.randint(1 << 32, (WORDS,), generator=generator).tolist()
    elif isinstance(generator, random.Random):
        own_words = [generator.getrandbits(32) for _ in range(WORDS)]
    else:
        own_words = np.frombuffer(generator.bytes(4 * WORDS), np.uint32).tolist()
    _seed(generator, _mix(own_words, worker_seed))


def reset_generator(generator: Any) -> None:
    """Give a generator the same state at each call."""
    _seed(generator, np.zeros(WORDS, np.uint32))


def _seed(generator: Any, words: np.ndarray[Any, Any]) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(int(words[0]))
    elif isinstance(generator, random.Random):
        generator.seed(words.tobytes())
    elif isinstance(generator, np.random.RandomState):
        generator.seed(words)
    else:
        bits = generator.bit_generator
        bits.state = type(bits)(words).state


def _mix(own_words: list[int], worker_seed: int) -> np.ndarray[Any, np.dtype[np.uint32 | np.uint64]]:
    return np.random.SeedSequence([*own_words, worker_seed]).generate_state(WORDS)
