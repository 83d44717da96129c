"""Segments 3D scans with MONAI's U-Net: trained on patches, tested with a sliding window. See docs/images.md.

B = examples, C = channels, K = classes with the background, X, Y, Z = voxels
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import permutations
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from pydantic import Field, PositiveFloat, PositiveInt
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset

from murmur import CheckResult
from murmur.protocol.errors import OperatorError

from .options import Options, library
from .scan_files import Array, Case, Problems, Unusable, on_disk, sheet
from .volume_files import Volume, class_numbers, image_cases, labelled_cases, slices

PLAN = ("spacing", "size", "intensity", "patch", "widths")
MOST_TILT = 20  # degrees
SHOWN = 4  # cases in the picture of a check


@dataclass(frozen=True, slots=True)
class Scan:
    """What is known about a case. spacing, size: as in the file. intensity: (C, 2), the range under its mask."""

    case: Case
    spacing: Array
    size: Array
    tilt: float
    intensity: Array
    classes: Array


class Volumes(Options):
    """folder: with imagesTr, labelsTr and dataset.json. person: a pattern for the part of a name that is the person.

    describe: the task has no model, and its data is the spacing, size and intensity of each person's scans.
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
        if self.describe:
            raise AttributeError("model")
        return lambda: self.stamped(Windows(library("monai.networks.nets").UNet(**self._network), self._plan[1]))

    def data(self, split: str) -> Dataset[Any] | None:
        scans, arrays, problems = self._site
        problems.refuse()
        rows = [at for at, scan in enumerate(scans) if scan.case.split == split]
        if rows and self.describe:
            return TensorDataset(_by_person([scans[at] for at in rows]))
        patch = self._plan[1] if rows else None
        return Patches([arrays[at] for at in rows], patch if split == "train" else None) if rows else None

    def groups(self, split: str) -> list[str]:
        return [scan.case.person for scan in self._site[0] if scan.case.split == split]

    def loss(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> Tensor:
        """Cross entropy plus Dice loss, for each patch, so that processes and micro-batches can divide a batch."""
        log_BKV = logits_BKXYZ.float().flatten(2).log_softmax(1)
        true_BKV = _one_hot(mask_BXYZ, log_BKV.shape[1])
        soft_BKV = log_BKV.exp()
        dice_BK = (2 * (soft_BKV * true_BKV).sum(2) + 1) / (soft_BKV.sum(2) + true_BKV.sum(2) + 1)
        return (1 - dice_BK[:, 1:].mean(1) - (log_BKV * true_BKV).sum(1).mean(1)).sum()

    def metrics(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> dict[str, tuple[Any, Any]]:
        """Dice by case, averaged over the classes that are in its mask or its prediction."""
        chosen_BKV, true_BKV = (_one_hot(m, logits_BKXYZ.shape[1])[:, 1:] for m in (logits_BKXYZ.argmax(1), mask_BXYZ))
        dice_B = (2 * (chosen_BKV & true_BKV).sum(2) / (chosen_BKV.sum(2) + true_BKV.sum(2))).nanmean(1)
        return {"dice": (dice_B.nansum(), dice_B.isfinite().sum())}

    def predictions(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> tuple[str, Tensor, Tensor]:
        return "segmentation", logits_BKXYZ, mask_BXYZ

    def findings(self, show: bool) -> Iterator[CheckResult]:
        scans, arrays, problems = self._site
        yield from (CheckResult("files", "red", *line) for line in problems.lines())
        if not (scans and self.spacing):  # without a plan, the next line of the check says so
            return
        counts = {name: sum(n in scan.classes for scan in scans) for n, name in enumerate(self.classes, 1)}
        tiles = [
            (scans[at].case.name, tile)
            for at in range(0, len(scans), -(-len(scans) // SHOWN))
            for tile in slices(arrays[at][0][0], arrays[at][1], self._plan[0])
        ]
        line = f"{len(scans)} cases; with " + ", ".join(f"{name} {count}" for name, count in counts.items())
        yield CheckResult("cases", "green", line, picture=sheet(tiles, 6))
        for name in (name for name, count in counts.items() if not count):
            yield CheckResult("cases", "yellow", f"no mask has {name}", "if it was not drawn, draw it before you train")
        yield from (CheckResult("geometry", "yellow", *line) for line in self._far_from_plan(scans).lines())

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write a mask for each case of a folder, with the labels 1, 2, … in the order of `classes`."""
        problems = Problems()
        scans = list[Scan]()
        cases = image_cases(source, problems)
        if not cases or (out.exists() and (not out.is_dir() or any(out.iterdir()))):
            raise OperatorError(f"{source} must have NIfTI files, and --out must be a new or empty folder")
        out.mkdir(parents=True, exist_ok=True)
        model.to(device := "cuda" if torch.cuda.is_available() else "cpu").eval()
        for name, files in cases.items():
            with problems.of(name), torch.no_grad():
                values_CXYZ = self._normalized(volume := Volume.read(files))
                image_CXYZ = torch.from_numpy(self._prepared(volume, values_CXYZ))
                volume.write_mask(model(image_CXYZ[None].to(device))[0].cpu(), out / f"{name}.nii.gz")
                scans.append(_scan(Case(name, files), volume, values_CXYZ, np.zeros(0)))
        labels = ", ".join(f"{number} {name}" for number, name in enumerate(self.classes, 1))
        warnings = [f"Warning: {line}" for line, _ in self._far_from_plan(scans).lines()]
        written = "\n".join([f"{out} has {len(scans)} masks, with the labels {labels}", *warnings])
        problems.refuse(names=True, but=written)
        return written

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> None:
        """Write the weights and arguments of `monai.networks.nets.UNet`, and the plan."""
        save_file(model.network.state_dict(), folder / "model.safetensors")
        config = {"network": self._network, "orientation": "RAS"} | self.agreed()
        (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")

    def for_onnx(self, model: Any) -> tuple[nn.Module, Tensor]:
        return model.network, torch.randn(2, len(self.channels), *self._plan[1])

    @property
    def _plan(self) -> tuple[tuple[float, ...], tuple[int, ...]]:
        """Spacing and patch."""
        if not (self.spacing and self.patch and self.classes and len(self.intensity) == 2 * len(self.channels) > 0):
            raise OperatorError("the recipe's [model] has no complete plan: run murmur images describe").without_data()
        if not all(low < high for low, high in np.reshape(self.intensity, (-1, 2))):
            raise OperatorError("intensity needs a lower and a higher value for each channel").without_data()
        return self.spacing, self.patch

    @property
    def _network(self) -> dict[str, Any]:
        """Each level halves the axes of the patch that stay whole and have 4 voxels or more."""
        steps = [2**level for level in range(1, len(self.widths))]
        strides = [[1 if n % step or n < 4 * step else 2 for n in self._plan[1]] for step in steps]
        sizes = {"spatial_dims": 3, "in_channels": len(self.channels), "out_channels": 1 + len(self.classes)}
        return sizes | {"channels": self.widths, "strides": strides, "num_res_units": 2}

    @cached_property
    def _site(self) -> tuple[list[Scan], list[tuple[Array, Array, Array]], Problems]:
        """The usable cases; their image, mask and some places in the mask; and the problems of the others."""
        if not (self.classes and self.channels):
            raise OperatorError("this task needs a recipe with classes and channels in [model]").without_data()
        folder = Path(self.folder).expanduser()
        problems = Problems()
        scans = list[Scan]()
        if not self.folder or not (folder / "imagesTr").is_dir():
            raise OperatorError("the task's option folder must name a folder with imagesTr and labelsTr").without_data()
        numbers = class_numbers(folder, self.classes, self.channels)

        def arrays() -> Iterator[Array]:
            for case in labelled_cases(folder, self.person, problems):
                with problems.of(case.name):
                    volume = Volume.read(case.files)
                    values_CXYZ = self._normalized(volume)
                    mask_XYZ = volume.mask(case.label, numbers)
                    problems.keep_apart(case, volume.values_CXYZ)
                    scans.append(_scan(case, volume, values_CXYZ, mask_XYZ))
                    if self.spacing:
                        mask_XYZ = volume.resampled(mask_XYZ[None], self._plan[0], "nearest-exact")[0]
                        places = np.argwhere(mask_XYZ)
                        yield from (self._prepared(volume, values_CXYZ), mask_XYZ, places[:: 1 + len(places) // 1000])

        stored = on_disk(arrays())
        return scans, [*zip(stored[::3], stored[1::3], stored[2::3], strict=True)], problems

    def _normalized(self, volume: Volume) -> Array:
        """CT has fixed units. Other channels have none, and get the mean 0 and the deviation 1 in each volume."""
        if len(volume.values_CXYZ) != len(self.channels):
            raise Unusable("a case has other channels than the recipe", "name its files NAME_0000, NAME_0001 and so on")
        if not all(values.max() > values.min() for values in volume.values_CXYZ):
            raise Unusable("all voxels of an image are equal", "export it again, or remove it")
        channels = zip(self.channels, volume.values_CXYZ, strict=True)
        return np.stack([x if name.upper() == "CT" else (x - x.mean()) / x.std() for name, x in channels])

    def _prepared(self, volume: Volume, values_CXYZ: Array) -> Array:
        """The model's input: at the plan's spacing, and with CT in the plan's window as -1 to 1."""
        image_CXYZ = volume.resampled(values_CXYZ, self._plan[0])
        for at, (low, high) in enumerate(np.reshape(self.intensity, (-1, 2))):
            if self.channels[at].upper() == "CT":
                image_CXYZ[at] = 2 * (image_CXYZ[at].clip(low, high) - low) / (high - low) - 1
        return image_CXYZ

    def _far_from_plan(self, scans: list[Scan]) -> Problems:
        doubts = Problems()
        (low_C, high_C) = np.reshape(self.intensity, (-1, 2)).T
        for scan in scans:
            factors = [np.abs(np.log(np.divide(size, self.size or size))) for size in permutations(scan.size)]
            rules = {
                ("the spacing is over twice or under half the plan's", "check the header's units"): (
                    np.abs(np.log2(scan.spacing / self._plan[0])).max() > 1
                ),
                ("the size fits the plan only with swapped axes", "check the header's orientation in the picture"): (
                    factors[0].sum() > 0.4 + min(factor.sum() for factor in factors)
                ),
                ("the size is over twice or under half the plan's", "check that it shows the same region"): (
                    factors[0].max() > np.log(2)
                ),
                (f"the axes are tilted by over {MOST_TILT}°", "resample it to the body's axes"): scan.tilt > MOST_TILT,
                ("the intensity under the mask is far from the plan's", "check the sequence, or the units of CT"): (
                    np.abs(scan.intensity.mean(1) - (low_C + high_C) / 2) > (high_C - low_C) / 2
                ).any(),
            }
            for rule in filter(rules.get, rules):
                doubts.names[rule].append(scan.case.name)
        return doubts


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
    """One example for each case: a random patch, a third of them around the mask; or without `patch` all of it."""

    def __init__(self, cases: list[tuple[Array, Array, Array]], patch: tuple[int, ...] | None) -> None:
        self.cases = cases
        self.patch = patch

    def __len__(self) -> int:
        return len(self.cases)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        image_CXYZ, mask_XYZ, places = self.cases[index]
        if self.patch is None:
            return torch.tensor(image_CXYZ), torch.tensor(mask_XYZ).long()
        room = np.subtract(mask_XYZ.shape, self.patch)  # negative where the volume is smaller
        first = np.minimum(room, 0) + (torch.rand(3).numpy() * (abs(room) + 1)).astype(int)
        if len(places) and torch.rand(()) < 1 / 3:
            middle = places[int(torch.randint(len(places), ()))]
            first = np.clip(middle - np.array(self.patch) // 2, np.minimum(room, 0), np.maximum(room, 0))
        inside = tuple(slice(max(at, 0), at + n) for at, n in zip(first, self.patch, strict=True))
        padding = np.maximum(0, np.stack([-first, first - room], 1))[::-1].ravel().tolist()
        image, mask = (F.pad(torch.tensor(values[..., *inside]), padding) for values in (image_CXYZ, mask_XYZ))
        return image, mask.long()


def _scan(case: Case, volume: Volume, values_CXYZ: Array, mask_XYZ: Array) -> Scan:
    intensity = np.full((len(values_CXYZ), 2), np.nan)
    if mask_XYZ.any():
        intensity = np.percentile(values_CXYZ[:, mask_XYZ > 0], (0.5, 99.5), axis=1).T
    return Scan(case, volume.spacing, volume.size, volume.tilt, intensity, np.unique(mask_XYZ))


def _by_person(scans: list[Scan]) -> Tensor:
    """(people, 6 + 2 C): spacing, size and intensity of one scan of each person, with a mask if there is one."""
    chosen = {scan.case.person: scan for scan in sorted(scans, key=lambda scan: bool(scan.classes.any()))}
    return torch.tensor([[*scan.spacing, *scan.size, *scan.intensity.flat] for scan in chosen.values()])


def _one_hot(mask_BXYZ: Tensor, classes: int) -> Tensor:
    return mask_BXYZ.flatten(1)[:, None] == torch.arange(classes, device=mask_BXYZ.device)[:, None]
