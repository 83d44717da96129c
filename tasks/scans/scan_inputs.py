"""How the voxels of a scan become the input of the model of `volumes`.

C = channels, X, Y, Z = voxels
"""

import math
from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

import numpy as np
from PIL import Image

from ..imaging.scan_files import contact_sheet
from ..reading.examples import Array, Case, Example
from ..reading.problems import Problems, Unusable
from .segmentation import IGNORED
from .volume_files import Volume, draw_slices

DEFAULT_CT_WINDOW = (-1000.0, 1000.0)  # Hounsfield units, from air to dense bone
BLANK_RANGE = 1 / 16  # a CT whose values span less of the model's range from -1 to 1 looks blank
PREVIEW_CASES = 4  # cases in the picture of a check


class Plan(NamedTuple):
    """What all sites do with their scans.

    Attributes:
        spacing: The millimeters between voxels along X, Y and Z.
        patch: The voxels of a patch along these axes.
        windows: A low and a high value for each channel in turn. Only those of CT have an effect.
    """

    spacing: tuple[float, ...]
    patch: tuple[int, ...]
    windows: tuple[float, ...]

    def strides(self, levels: int) -> list[list[int]]:
        """Return the strides of a U-Net. Each level halves the axes that stay whole and keep 4 voxels or more."""
        strides = list[list[int]]()
        for level in range(1, levels):
            reduction = 2**level
            can_halve = [voxels % reduction == 0 and voxels >= 4 * reduction for voxels in self.patch]
            strides.append([2 if is_halved else 1 for is_halved in can_halve])
        return strides


def is_ct(channel: str) -> bool:
    return channel.upper() == "CT"


def normalize(volume: Volume, names: Sequence[str]) -> Array:
    """Scale each channel to mean 0 and standard deviation 1, except CT, which alone has fixed units."""
    if len(volume.values_CXYZ) != len(names):
        remedy = "name its files NAME_0000, NAME_0001 and so on, or with a table, after the recipe's channels"
        raise Unusable("a case has other channels than the recipe", remedy)
    if not all(values.max() > values.min() for values in volume.values_CXYZ):
        raise Unusable("all voxels of an image are equal", "export it again, or remove it")

    channels = list[Array]()
    for name, values_XYZ in zip(names, volume.values_CXYZ, strict=True):
        if is_ct(name):
            channels.append(values_XYZ)
        else:
            channels.append((values_XYZ - values_XYZ.mean()) / values_XYZ.std())
    return np.stack(channels) if len(channels) > 1 else channels[0][None]  # a copy of a CT takes 300 MB


def model_input(volume: Volume, values_CXYZ: Array, names: Sequence[str], plan: Plan) -> Array:
    """Resample normalized values to the plan's spacing, and map CT from the plan's window to -1 to 1."""
    image_CXYZ = volume.resampled(values_CXYZ, plan.spacing)
    for channel, (low, high) in enumerate(np.reshape(plan.windows, (-1, 2))):
        if not is_ct(names[channel]):
            continue
        for plane_YZ in image_CXYZ[channel]:  # each step on a whole CT would need 600 MB
            plane_YZ[:] = 2 * (plane_YZ.clip(low, high) - low) / (high - low) - 1
        if np.ptp(image_CXYZ[channel]) < BLANK_RANGE:
            raise Unusable("a CT is blank within the plan's intensity", "export it in Hounsfield units")
    return image_CXYZ


def warn_of_equal_channels(volume: Volume, case: Case, problems: Problems) -> None:
    if any(np.array_equal(first, second) for first, second in combinations(volume.values_CXYZ, 2)):
        rule = "two channels of a scan are equal", "export the missing channel, or remove the case"
        problems.warnings[rule].append(case.name)


def preview(examples: list[Example], spacing: Sequence[float]) -> str:
    """Return three slices of the first channel of a few evenly spaced cases, as a PNG file in base64."""
    tiles = list[tuple[str, Image.Image]]()
    for example in examples[:: math.ceil(len(examples) / PREVIEW_CASES)]:
        image_CXYZ, mask_XYZ, _ = example.arrays
        slices = draw_slices(image_CXYZ[0], mask_XYZ * (mask_XYZ != IGNORED), spacing)
        tiles += [(example.case.name, tile) for tile in slices]
    return contact_sheet(tiles, columns=6)
