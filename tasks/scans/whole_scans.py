"""Runs a network for patches over a whole scan, with the memory of one layer of windows.

K = classes with the background, C = channels, X, Y, Z = voxels
"""

from collections.abc import Iterator, Sequence
from itertools import product

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from murmur import report_progress

from ..options import library


def logits_by_plane(network: nn.Module, image_CXYZ: Tensor, patch: Sequence[int]) -> Iterator[Tensor]:
    """Yield the (K, Y, Z) logits of each plane along X, as soon as no further window covers it.

    They equal those of MONAI's `sliding_window_inference` with half overlap and Gaussian weights, which holds all
    planes at once: 5 GB for a CT with 16 classes.
    """
    inside = [_centered(length, side) for length, side in zip(image_CXYZ.shape[1:], patch, strict=True)]
    image_CXYZ = _padded(image_CXYZ, patch)
    x_starts, y_starts, z_starts = map(_window_starts, image_CXYZ.shape[1:], patch, strict=False)
    depth, height, width = patch
    weights_XYZ: Tensor = library("monai.data.utils").compute_importance_map(
        patch, "gaussian", device=image_CXYZ.device
    )

    # The weighted sums of the planes that the current windows cover. The last channel has the sums of the weights.
    planes = list[Tensor]()
    for x, next_x in zip(x_starts, [*x_starts[1:], image_CXYZ.shape[1]], strict=True):
        for y, z in product(y_starts, z_starts):
            report_progress()
            window = slice(y, y + height), slice(z, z + width)
            logits_KXYZ = network(image_CXYZ[None, :, x : x + depth, *window])[0].float()
            weighted = torch.cat([logits_KXYZ * weights_XYZ, weights_XYZ[None]])
            planes += [weighted.new_zeros(len(weighted), *image_CXYZ.shape[2:]) for _ in range(depth - len(planes))]
            for plane, addend in zip(planes, weighted.unbind(1), strict=True):
                plane[:, *window] += addend

        for finished_x in range(x, next_x):
            plane = planes.pop(0)[:, *inside[1:]]
            if inside[0].start <= finished_x < inside[0].stop:
                yield plane[:-1] / plane[-1]


def _window_starts(length: int, side: int) -> list[int]:
    """Return where the windows begin along an axis. The last one ends with it."""
    return [*range(0, length - side, max(1, side // 2)), length - side]


def _centered(length: int, side: int) -> slice:
    """Return where an axis of this length is after `_padded`."""
    start = max(0, side - length) // 2
    return slice(start, start + length)


def _padded(image_CXYZ: Tensor, patch: Sequence[int]) -> Tensor:
    """Surround an image with zeros where it is smaller than a patch."""
    padding = list[int]()
    for length, side in zip(image_CXYZ.shape[1:], patch, strict=True):
        place = _centered(length, side)
        padding = [place.start, max(0, side - place.stop), *padding]  # F.pad begins with the last axis
    return F.pad(image_CXYZ, padding) if any(padding) else image_CXYZ
