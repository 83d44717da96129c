"""The geometry and intensity of a scan, and whether they fit the plan of `volumes`.

C = channels, X, Y, Z = voxels
"""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import permutations
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..reading.examples import Array, Example
from ..reading.problems import Rule
from .scan_inputs import is_ct
from .segmentation import IGNORED
from .volume_files import SHEARED, Volume

MAX_TILT = 20  # degrees
ROUNDING = 1.007  # of the numbers in headers
OTHER_SCALE = (
    "most CTs have their values under the mask in one half of the plan's intensity",
    "check that they are in the units of the other sites, which cone-beam CT may not be",
)


@dataclass(frozen=True, slots=True)
class Scan:
    """What is known about a case.

    Attributes:
        spacing: The millimeters between the file's voxels along X, Y and Z.
        size: The file's extent in millimeters along X, Y and Z.
        tilt: The largest angle in degrees between an axis and the body's.
        is_sheared: Whether two axes are not at a right angle.
        intensity: Each channel's percentiles 0.5 and 99.5 under the mask, as (C, 2). They are NaN if the mask is empty.
        classes: The numbers of the classes in its mask.
    """

    spacing: Array
    size: Array
    tilt: float
    is_sheared: bool
    intensity: Array
    classes: Array

    def to_json(self) -> dict[str, Any]:
        """Return the scan as the `details` of an input."""
        return {name: np.asarray(value).tolist() for name, value in asdict(self).items()}

    @staticmethod
    def of(example: Example) -> Scan:
        details: dict[str, Any] = example.details
        fields: dict[str, Any] = {name: np.array(value) if np.ndim(value) else value for name, value in details.items()}
        return Scan(**fields)


def measure_scan(volume: Volume, values_CXYZ: Array, mask_XYZ: Array) -> Scan:
    """Return a case's geometry, its classes, and the range of its normalized values under the mask."""
    is_foreground_XYZ = (mask_XYZ > 0) & (mask_XYZ != IGNORED)
    intensity = np.full((len(values_CXYZ), 2), np.nan)
    if is_foreground_XYZ.any():
        intensity = np.percentile(values_CXYZ[:, is_foreground_XYZ], (0.5, 99.5), axis=1).T
    classes = np.unique(mask_XYZ[is_foreground_XYZ])
    return Scan(volume.spacing, volume.size, volume.tilt, volume.is_sheared, intensity, classes)


def describe_people(examples: list[Example]) -> Tensor:
    """Return the spacing, size and intensity of one scan of each person, with the shape (people, 6 + 2 C).

    A scan whose mask is not empty is preferred.
    """
    empty_masks_first = sorted(examples, key=lambda example: bool(Scan.of(example).classes.any()))
    last_scan_by_person = {example.person or example.case.name: Scan.of(example) for example in empty_masks_first}
    return torch.tensor([[*scan.spacing, *scan.size, *scan.intensity.flat] for scan in last_scan_by_person.values()])


def describe_site(examples: list[Example]) -> str:
    """Return the medians of a site's scans, as keys of a recipe's [model]."""
    scans = [Scan.of(example) for example in examples]
    measures = {
        "spacing": [scan.spacing for scan in scans],
        "size": [scan.size for scan in scans],
        "intensity": [scan.intensity.ravel() for scan in scans if scan.classes.any()],
    }
    keys = list[str]()
    for name, rows in measures.items():
        if rows:
            medians = ", ".join(f"{median:.4g}" for median in np.median(rows, axis=0))
            keys.append(f"{name} = [{medians}]")
    return f"this site's medians: {', '.join(keys)}"


def deviations(
    scan: Scan, spacing: Sequence[float], size: Sequence[float] | None, intensity: Sequence[float]
) -> Iterator[Rule]:
    """Yield how a scan's spacing, size, axes or intensity is far from the plan's, which suggests a mistake.

    A scan with an empty mask passes the check of the intensity, and so does a channel whose range is NaN.
    """
    # A plan without a size was written by hand, and is often coarse to save time. Wrong units give a factor of 10.
    finest = 2 if size else 9
    ratios = scan.spacing / spacing
    if ratios.max() > 2 * ROUNDING or 1 / ratios.min() > finest * ROUNDING:
        remedy = "unless spacing in the recipe's [model] is meant to differ so much, correct it or the header's units"
        yield "the spacing is over twice or under half the plan's", remedy

    # An axis's mismatch is its absolute log ratio to the plan. The scan's own order of axes is first.
    mismatches = [np.abs(np.log(np.divide(extent, size or extent))) for extent in permutations(scan.size)]
    if mismatches[0].sum() > 0.4 + min(mismatch.sum() for mismatch in mismatches):
        yield "the size fits the plan only with swapped axes", "check the header's orientation in the picture"
    if mismatches[0].max() > np.log(2):
        yield "the size is over twice or under half the plan's", "check that it shows the same region"

    if scan.is_sheared:
        yield SHEARED
    if scan.tilt > MAX_TILT:
        yield f"the axes are tilted by over {MAX_TILT}°", "resample it to the body's axes"

    # The middle of the scan's range must be within the plan's range.
    low_C, high_C = np.reshape(intensity, (-1, 2)).T
    offset_C = np.abs(scan.intensity.mean(1) - (low_C + high_C) / 2)
    if (offset_C > (high_C - low_C) / 2).any():
        remedy = "check the sequence or the units of CT, or set intensity as murmur client check measures it"
        yield "the intensity under the mask is far from the plan's", remedy


def on_other_scale(examples: list[Example], channels: Sequence[str], intensity: Sequence[float]) -> list[Example]:
    """Return the cases whose CT values under the mask miss the middle of the plan's range, if most cases do.

    Single cases may differ by their anatomy. Other channels are normalized, so their scale doesn't matter.
    """
    is_ct_C = np.array([is_ct(name) for name in channels])
    middle_C = np.reshape(intensity, (-1, 2)).mean(1)

    measured = [example for example in examples if Scan.of(example).classes.any()]
    one_sided = list[Example]()
    for example in measured:
        low_C, high_C = Scan.of(example).intensity.T
        misses_middle_C = (high_C < middle_C) | (middle_C < low_C)
        if (is_ct_C & misses_middle_C).any():
            one_sided.append(example)
    return one_sided if len(one_sided) > len(measured) / 2 else []
