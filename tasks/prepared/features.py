"""The features from which a head learns. A site computes those of each input once."""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from ..networks.parts import Batch, Parts, each_pooled_output
from .cache import Cache
from .stored_arrays import identity_of


def cached_features(cache: Cache, base: Callable[[], nn.Module], examples: Sequence[Parts], batch: Batch) -> Tensor:
    """Return the output of a base for each example. It is only built if the cache lacks one."""
    names = [identity_of(parts) for parts in examples]
    with cache.filling(dict.fromkeys(names, "")) as missing:
        if missing:
            by_name = dict(zip(names, examples, strict=True))
            outputs = each_pooled_output(base(), [by_name[name] for name in missing], batch)
            for name, features in zip(missing, outputs, strict=True):
                cache.add(name, "", [features.numpy()], digest="")

    return torch.from_numpy(np.stack([cache.entries[name].arrays[0] for name in names]))
