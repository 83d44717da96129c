"""Segments 3D scans with MONAI's U-Net: trained on patches, tested with a sliding window. See docs/images.md.

B = examples, C = channels, K = classes with the background, X, Y, Z = voxels, V = all voxels, N = voxels of a mask
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import permutations
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from PIL import Image
from pydantic import Field, PositiveFloat, PositiveInt
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset

from murmur import CheckResult
from murmur.protocol.errors import OperatorError

from .devices import on_best_device
from .options import Options, library
from .scan_files import Array, Case, Problems, Unusable, contact_sheet, store_on_disk
from .volume_files import Volume, class_numbers, draw_slices, image_cases, labelled_cases

PLAN = ("spacing", "size", "intensity", "patch", "widths")
MAX_TILT = 20  # degrees
PREVIEW_CASES = 4  # cases in the picture of a check
MAX_FOREGROUND_VOXELS = 1000  # positions in a case's mask that are kept, as centers of patches

# A case at the plan's spacing: its image (C, X, Y, Z), its mask (X, Y, Z), and some positions in the mask (N, 3).
CaseArrays = tuple[Array, Array, Array]


@dataclass(frozen=True, slots=True)
class Scan:
    """What is known about a case.

    Attributes:
        case: Its name, files, split and person.
        spacing: The millimeters between the file's voxels along X, Y and Z.
        size: The file's extent in millimeters along X, Y and Z.
        tilt: The largest angle in degrees between an axis and the body's.
        intensity: Each channel's percentiles 0.5 and 99.5 under the mask, as (C, 2). They are NaN if the mask is empty.
        classes: The numbers of the classes in its mask.
    """

    case: Case
    spacing: Array
    size: Array
    tilt: float
    intensity: Array
    classes: Array


class _SiteScans(NamedTuple):
    """A site's usable cases, the arrays of each if the recipe has a spacing, and the problems of the other cases."""

    scans: list[Scan]
    arrays: list[CaseArrays]
    problems: Problems


class _Plan(NamedTuple):
    """The millimeters between voxels, and the voxels of a patch, along X, Y and Z."""

    spacing: tuple[float, ...]
    patch: tuple[int, ...]


class Volumes(Options):
    """A task that segments a site's 3D scans. The options from `spacing` to `widths` are the plan.

    Attributes:
        folder: The folder with imagesTr, labelsTr and dataset.json.
        person: A regular expression for the part of a name that identifies the person.
        classes: The structures to segment, without the background.
        channels: The name of each channel. A channel called CT keeps its units.
        spacing: The millimeters between voxels, to which scans are resampled.
        size: The usual extent of a scan in millimeters.
        intensity: A low and a high value under the masks, for each channel in turn.
        patch: The voxels of a training patch along each axis.
        widths: The number of features at each level of the U-Net.
        describe: If set, the task has no model, and its data is the spacing, size and intensity of each person's scans.
    """

    shared_options: ClassVar[tuple[str, ...]] = ("classes", "channels", *PLAN, "describe")
    public_weights: ClassVar[bool] = True  # random, and the hash of the plan

    folder: str = ""
    person: str = ""
    classes: tuple[str, ...] = Field(default=(), max_length=255)
    channels: tuple[str, ...] = ()
    spacing: tuple[PositiveFloat, PositiveFloat, PositiveFloat] | None = None
    size: tuple[PositiveFloat, PositiveFloat, PositiveFloat] | None = None
    intensity: tuple[float, ...] = ()
    patch: tuple[PositiveInt, PositiveInt, PositiveInt] | None = None
    widths: tuple[PositiveInt, ...] = Field(default=(16, 32, 64), min_length=2)
    describe: bool = False

    @property
    def model(self) -> Any:
        """The function that builds the model. With `describe`, the task doesn't have this attribute."""
        if self.describe:
            raise AttributeError("model")

        def build() -> nn.Module:
            network = library("monai.networks.nets").UNet(**self._unet_arguments)
            return self.stamped(Windows(network, self._plan.patch))

        return build

    def data(self, split: str) -> Dataset[Any] | None:
        """Return random patches for training and whole volumes otherwise, or with `describe` a row for each person."""
        scans, arrays, problems = self._site
        problems.raise_if_any()
        indices = [index for index, scan in enumerate(scans) if scan.case.split == split]
        if not indices:
            return None
        if self.describe:
            return TensorDataset(_describe_people([scans[index] for index in indices]))

        patch = self._plan.patch  # refuses an incomplete plan, for every split
        return Patches([arrays[index] for index in indices], patch if split == "train" else None)

    def groups(self, split: str) -> list[str]:
        return [scan.case.person for scan in self._site.scans if scan.case.split == split]

    def loss(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> Tensor:
        """Return the sum over the patches of cross entropy plus the soft Dice loss of the classes but the background.

        Each patch has its own loss, so that processes and micro-batches can divide a batch. Source of the Dice loss:
        Milletari et al. 2016, "V-Net: Fully Convolutional Neural Networks for Volumetric Medical Image Segmentation".
        Here, the denominator is not squared, and adding 1 keeps the ratio defined for a class that a patch lacks.
        """
        log_probabilities_BKV = logits_BKXYZ.float().flatten(2).log_softmax(1)
        true_BKV = _one_hot(mask_BXYZ, log_probabilities_BKV.shape[1])
        probabilities_BKV = log_probabilities_BKV.exp()

        overlap_BK = (probabilities_BKV * true_BKV).sum(2)
        dice_BK = (2 * overlap_BK + 1) / (probabilities_BKV.sum(2) + true_BKV.sum(2) + 1)
        dice_loss_B = 1 - dice_BK[:, 1:].mean(1)
        log_likelihood_B = (log_probabilities_BKV * true_BKV).sum(1).mean(1)
        return (dice_loss_B - log_likelihood_B).sum()

    def metrics(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> dict[str, tuple[Any, Any]]:
        """Return the sum and the count of the cases' Dice scores.

        A case's score is the mean over the classes in its mask or its prediction, without the background. A case that
        has no such class does not count.
        """
        class_count = logits_BKXYZ.shape[1]
        predicted_BKV = _one_hot(logits_BKXYZ.argmax(1), class_count)[:, 1:]
        true_BKV = _one_hot(mask_BXYZ, class_count)[:, 1:]
        dice_BK = 2 * (predicted_BKV & true_BKV).sum(2) / (predicted_BKV.sum(2) + true_BKV.sum(2))  # NaN if in neither
        dice_B = dice_BK.nanmean(1)
        return {"dice": (dice_B.nansum(), dice_B.isfinite().sum())}

    def predictions(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> tuple[str, Tensor, Tensor]:
        return "segmentation", logits_BKXYZ, mask_BXYZ

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`: unusable files, the cases of each class, and unusual geometry."""
        scans, arrays, problems = self._site
        for line, remedy in problems.lines():
            yield CheckResult("files", "red", line, remedy)
        if not scans or not self.spacing:  # without a plan, the next line of the check says so
            return

        case_counts = dict[str, int]()
        for number, name in enumerate(self.classes, 1):
            case_counts[name] = sum(number in scan.classes for scan in scans)
        listed = ", ".join(f"{name} {count}" for name, count in case_counts.items())
        yield CheckResult("cases", "green", f"{len(scans)} cases; with {listed}", picture=self._preview(scans, arrays))

        for name, count in case_counts.items():
            if not count:
                remedy = "if it was not drawn, draw it before you train"
                yield CheckResult("cases", "yellow", f"no mask has {name}", remedy)
        for line, remedy in self._deviations_from_plan(scans).lines():
            yield CheckResult("geometry", "yellow", line, remedy)

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write a mask for each case in `source` to the folder `out`, with labels 1, 2, … in the order of `classes`.

        Returns:
            A summary, with warnings about scans that are far from the plan.

        Raises:
            OperatorError: There is no case, `out` is not new or empty, or a case is unusable. In the last event, the
                other cases' masks have been written.
        """
        problems = Problems()
        cases = image_cases(source, problems)
        if not cases or not _is_new_or_empty(out):
            raise OperatorError(f"{source} must have NIfTI files, and --out must be a new or empty folder")
        out.mkdir(parents=True, exist_ok=True)

        scans = list[Scan]()
        with on_best_device(model.eval()) as device:
            for name, files in cases.items():
                # `catching` records an unusable case under this name, and the loop continues.
                with problems.catching(name), torch.no_grad():
                    volume = Volume.read(files)
                    values_CXYZ = self._normalize(volume)
                    image_CXYZ = torch.from_numpy(self._model_input(volume, values_CXYZ))
                    volume.write_mask(model(image_CXYZ[None].to(device))[0].cpu(), out / f"{name}.nii.gz")
                    scans.append(_measure_scan(Case(name, files), volume, values_CXYZ, mask_XYZ=np.zeros(0)))

        labels = ", ".join(f"{number} {name}" for number, name in enumerate(self.classes, 1))
        warnings = [f"Warning: {line}" for line, _ in self._deviations_from_plan(scans).lines()]
        summary = "\n".join([f"{out} has {len(scans)} masks, with the labels {labels}", *warnings])
        problems.raise_if_any(with_names=True, work_done=summary)
        return summary

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> None:
        """Write the weights and arguments of `monai.networks.nets.UNet`, and the plan."""
        save_file(model.network.state_dict(), folder / "model.safetensors")
        config = {"network": self._unet_arguments, "orientation": "RAS"} | self.agreed()
        (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")

    def for_onnx(self, model: Any) -> tuple[nn.Module, Tensor]:
        return model.network, torch.randn(2, len(self.channels), *self._plan.patch)

    @property
    def _plan(self) -> _Plan:
        """The recipe's spacing and patch. Reading it raises OperatorError if the plan is incomplete or invalid."""
        has_intensities = bool(self.channels) and len(self.intensity) == 2 * len(self.channels)
        if not (self.spacing and self.patch and self.classes and has_intensities):
            raise OperatorError("the recipe's [model] has no complete plan: run murmur images describe").without_data()
        if not all(low < high for low, high in np.reshape(self.intensity, (-1, 2))):
            raise OperatorError("intensity needs a lower and a higher value for each channel").without_data()
        return _Plan(self.spacing, self.patch)

    @property
    def _unet_arguments(self) -> dict[str, Any]:
        """The arguments of MONAI's UNet. Each level halves the axes that stay whole and keep 4 voxels or more."""
        strides = list[list[int]]()
        for level in range(1, len(self.widths)):
            reduction = 2**level
            can_halve = [voxels % reduction == 0 and voxels >= 4 * reduction for voxels in self._plan.patch]
            strides.append([2 if is_halved else 1 for is_halved in can_halve])
        return {
            "spatial_dims": 3,
            "in_channels": len(self.channels),
            "out_channels": 1 + len(self.classes),
            "channels": self.widths,
            "strides": strides,
            "num_res_units": 2,
        }

    @cached_property
    def _site(self) -> _SiteScans:
        """The site's cases, read once. Unusable ones are recorded as problems, not raised.

        If the recipe has a spacing, each case is also resampled to it and kept on disk.
        """
        if not (self.classes and self.channels):
            raise OperatorError("this task needs a recipe with classes and channels in [model]").without_data()
        folder = Path(self.folder).expanduser()
        if not self.folder or not (folder / "imagesTr").is_dir():
            raise OperatorError("the task's option folder must name a folder with imagesTr and labelsTr").without_data()
        class_by_label = class_numbers(folder, self.classes, self.channels)

        problems = Problems()
        scans = list[Scan]()

        def read_arrays() -> Iterator[Array]:
            for case in labelled_cases(folder, self.person, problems):
                with problems.catching(case.name):
                    volume = Volume.read(case.files)
                    values_CXYZ = self._normalize(volume)
                    mask_XYZ = volume.mask(case.label, class_by_label)
                    # This records a problem if another split has the same person or voxels. The case is kept.
                    problems.check_split_overlap(case, volume.values_CXYZ)
                    scans.append(_measure_scan(case, volume, values_CXYZ, mask_XYZ))

                    if self.spacing:
                        mask_XYZ = volume.resampled(mask_XYZ[None], self._plan.spacing, "nearest-exact")[0]
                        foreground_N3 = np.argwhere(mask_XYZ)
                        step = 1 + len(foreground_N3) // MAX_FOREGROUND_VOXELS
                        yield from (self._model_input(volume, values_CXYZ), mask_XYZ, foreground_N3[::step])

        # This also fills `scans` and `problems`. There are three arrays for each case.
        stored = store_on_disk(read_arrays())
        arrays = list(zip(stored[0::3], stored[1::3], stored[2::3], strict=True))
        return _SiteScans(scans, arrays, problems)

    def _normalize(self, volume: Volume) -> Array:
        """Scale each channel to mean 0 and standard deviation 1, except CT, which alone has fixed units."""
        if len(volume.values_CXYZ) != len(self.channels):
            raise Unusable("a case has other channels than the recipe", "name its files NAME_0000, NAME_0001 and so on")
        if not all(values.max() > values.min() for values in volume.values_CXYZ):
            raise Unusable("all voxels of an image are equal", "export it again, or remove it")

        channels = list[Array]()
        for name, values_XYZ in zip(self.channels, volume.values_CXYZ, strict=True):
            if name.upper() == "CT":
                channels.append(values_XYZ)
            else:
                channels.append((values_XYZ - values_XYZ.mean()) / values_XYZ.std())
        return np.stack(channels)

    def _model_input(self, volume: Volume, values_CXYZ: Array) -> Array:
        """Resample normalized values to the plan's spacing, and map CT from the plan's window to -1 to 1."""
        image_CXYZ = volume.resampled(values_CXYZ, self._plan.spacing)
        for channel, (low, high) in enumerate(np.reshape(self.intensity, (-1, 2))):
            if self.channels[channel].upper() == "CT":
                image_CXYZ[channel] = 2 * (image_CXYZ[channel].clip(low, high) - low) / (high - low) - 1
        return image_CXYZ

    def _preview(self, scans: list[Scan], arrays: list[CaseArrays]) -> str:
        """Return three slices of the first channel of a few evenly spaced cases, as a PNG file in base64."""
        tiles = list[tuple[str, Image.Image]]()
        step = math.ceil(len(scans) / PREVIEW_CASES)
        for index in range(0, len(scans), step):
            image_CXYZ, mask_XYZ, _ = arrays[index]
            tiles += [
                (scans[index].case.name, tile) for tile in draw_slices(image_CXYZ[0], mask_XYZ, self._plan.spacing)
            ]
        return contact_sheet(tiles, columns=6)

    def _deviations_from_plan(self, scans: list[Scan]) -> Problems:
        """Return the scans whose spacing, size, tilt or intensity is far from the plan's, which suggests a mistake.

        The plan is the recipe's spacing, size and intensity. A scan without a mask passes the check of the intensity.
        """
        deviations = Problems()
        low_C, high_C = np.reshape(self.intensity, (-1, 2)).T
        for scan in scans:
            broken_rules = list[tuple[str, str]]()
            if np.abs(np.log2(scan.spacing / self._plan.spacing)).max() > 1:
                broken_rules.append(("the spacing is over twice or under half the plan's", "check the header's units"))

            # An axis's mismatch is its absolute log ratio to the plan. The scan's own order of axes is first.
            mismatches = [np.abs(np.log(np.divide(size, self.size or size))) for size in permutations(scan.size)]
            if mismatches[0].sum() > 0.4 + min(mismatch.sum() for mismatch in mismatches):
                remedy = "check the header's orientation in the picture"
                broken_rules.append(("the size fits the plan only with swapped axes", remedy))
            if mismatches[0].max() > np.log(2):
                remedy = "check that it shows the same region"
                broken_rules.append(("the size is over twice or under half the plan's", remedy))

            if scan.tilt > MAX_TILT:
                broken_rules.append((f"the axes are tilted by over {MAX_TILT}°", "resample it to the body's axes"))

            # The middle of the scan's range must be within the plan's range.
            offset_C = np.abs(scan.intensity.mean(1) - (low_C + high_C) / 2)
            if (offset_C > (high_C - low_C) / 2).any():
                remedy = "check the sequence, or the units of CT"
                broken_rules.append(("the intensity under the mask is far from the plan's", remedy))

            for rule_and_remedy in broken_rules:
                deviations.names[rule_and_remedy].append(scan.case.name)
        return deviations


class Windows(nn.Module):
    """A network for patches that covers any other volume with overlapping ones."""

    def __init__(self, network: nn.Module, patch: tuple[int, ...]) -> None:
        super().__init__()
        self.network = network
        self.patch = patch

    def forward(self, image_BCXYZ: Tensor) -> Tensor:
        if image_BCXYZ.shape[2:] == self.patch:
            return self.network(image_BCXYZ)
        slide = library("monai.inferers").sliding_window_inference
        return slide(image_BCXYZ, self.patch, 1, self.network, overlap=0.5, mode="gaussian")


class Patches(Dataset[tuple[Tensor, Tensor]]):
    """One example for each case: a random patch, a third of them centered on the mask, or the whole case."""

    def __init__(self, cases: list[CaseArrays], patch: tuple[int, ...] | None) -> None:
        self.cases = cases
        self.patch = patch

    def __len__(self) -> int:
        return len(self.cases)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        """Return a case's image and mask: all of them, or a random patch that is padded with zeros where needed."""
        image_CXYZ, mask_XYZ, foreground_N3 = self.cases[index]
        if self.patch is None:
            return torch.tensor(image_CXYZ), torch.tensor(mask_XYZ).long()

        # Choose the patch's first voxel. On an axis where the volume is smaller than the patch, slack and start are
        # negative, and the patch surrounds the volume.
        slack = np.subtract(mask_XYZ.shape, self.patch)
        min_start = np.minimum(slack, 0)
        max_start = np.maximum(slack, 0)
        start = min_start + (torch.rand(3).numpy() * (abs(slack) + 1)).astype(int)
        if len(foreground_N3) and torch.rand(()) < 1 / 3:
            center = foreground_N3[int(torch.randint(len(foreground_N3), ()))]
            start = np.clip(center - np.array(self.patch) // 2, min_start, max_start)

        inside = tuple(slice(max(first, 0), first + length) for first, length in zip(start, self.patch, strict=True))
        before_and_after = np.maximum(0, np.stack([-start, start - slack], 1))
        padding = before_and_after[::-1].ravel().tolist()  # F.pad begins with the last axis
        image = F.pad(torch.tensor(image_CXYZ[..., *inside]), padding)
        mask = F.pad(torch.tensor(mask_XYZ[..., *inside]), padding)
        return image, mask.long()


def _measure_scan(case: Case, volume: Volume, values_CXYZ: Array, mask_XYZ: Array) -> Scan:
    """Return a case's geometry, its classes, and the range of its normalized values under the mask."""
    intensity = np.full((len(values_CXYZ), 2), np.nan)
    if mask_XYZ.any():
        intensity = np.percentile(values_CXYZ[:, mask_XYZ > 0], (0.5, 99.5), axis=1).T
    return Scan(case, volume.spacing, volume.size, volume.tilt, intensity, np.unique(mask_XYZ))


def _describe_people(scans: list[Scan]) -> Tensor:
    """Return the spacing, size and intensity of one scan of each person, with the shape (people, 6 + 2 C).

    A scan whose mask is not empty is preferred.
    """
    empty_masks_first = sorted(scans, key=lambda scan: bool(scan.classes.any()))
    last_scan_by_person = {scan.case.person: scan for scan in empty_masks_first}
    return torch.tensor([[*scan.spacing, *scan.size, *scan.intensity.flat] for scan in last_scan_by_person.values()])


def _one_hot(mask_BXYZ: Tensor, class_count: int) -> Tensor:
    """Return whether each voxel has each class, with the shape (B, K, V)."""
    return mask_BXYZ.flatten(1)[:, None] == torch.arange(class_count, device=mask_BXYZ.device)[:, None]


def _is_new_or_empty(folder: Path) -> bool:
    return not folder.exists() or (folder.is_dir() and not any(folder.iterdir()))
