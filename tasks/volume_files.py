"""NIfTI files in nnU-Net's folders, and their geometry. In memory, axes point right, anterior and superior (RAS).

C = channels, K = classes with the background, X, Y, Z = voxels
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np
import torch
from nibabel import affines, orientations
from PIL import Image, ImageDraw
from torch import Tensor
from torch.nn import functional as F

from murmur.protocol.errors import OperatorError

from .scan_files import TILE, Array, Case, Problems, Unusable, files_in, person_of, reading, split_of

RAS = orientations.axcodes2ornt("RAS")
MILLIMETERS = {"meter": 1000.0, "micron": 0.001}
SAME_PLACE = 0.1  # of a voxel: headers are rounded to float32
COLORS = np.array([(230, 159, 0), (86, 180, 233), (0, 158, 115), (240, 228, 66), (213, 94, 0), (204, 121, 167)])


@dataclass(frozen=True, slots=True)
class Volume:
    """values_CXYZ: float32 in RAS order. affine: from the file's own voxels to millimeters. header: the file's."""

    values_CXYZ: Array
    affine: Array
    header: Any

    @staticmethod
    def read(files: Sequence[Path]) -> Volume:
        """The files as channels of one volume. Raises Unusable."""
        first, *others = map(_read, files)
        for other in others:
            first.require_fit(other, "the channels of a case differ in size or position")
        return Volume(np.concatenate([one.values_CXYZ for one in (first, *others)]), first.affine, first.header)

    @property
    def spacing(self) -> Array:
        """(3,): millimeters between voxels."""
        return np.linalg.norm(self.affine[:3, :3], axis=0)[orientations.io_orientation(self.affine)[:, 0].argsort()]

    @property
    def size(self) -> Array:
        """(3,): millimeters."""
        return self.spacing * self.values_CXYZ.shape[1:]

    @property
    def tilt(self) -> float:
        """Degrees by which an axis differs from the body's. Resampling leaves them."""
        columns = self.affine[:3, :3] / np.linalg.norm(self.affine[:3, :3], axis=0)
        return float(np.degrees(np.arccos(min(1.0, np.abs(columns).max(0).min()))))

    def require_fit(self, other: Volume, rule: str) -> None:
        """Raise Unusable unless the voxels of both are at the same places, in whatever order they are stored."""
        if (
            self.values_CXYZ.shape[1:] != other.values_CXYZ.shape[1:]
            or np.abs(self._corners() - other._corners()).max() > SAME_PLACE * self.spacing.min()
        ):
            raise Unusable(rule, "export both on the same grid")

    def mask(self, file: Path, numbers: dict[int, int]) -> Array:
        """(X, Y, Z) uint8: this volume's mask. numbers: the model's class for each label of the site."""
        mask = _read(file)
        self.require_fit(mask, "a mask differs from its image in size, spacing or position")
        labels_CXYZ = np.rint(mask.values_CXYZ)
        if np.abs(labels_CXYZ - mask.values_CXYZ).max() > 1e-3:  # scaled files have small errors
            raise Unusable("a mask has values between its labels", "resample masks by nearest neighbor")
        if len(labels_CXYZ) > 1 or not np.isin(labels_CXYZ, [*numbers]).all():
            raise Unusable("a mask has a label that dataset.json does not name", "correct the mask or dataset.json")
        classes_XYZ = np.zeros(mask.values_CXYZ.shape[1:], np.uint8)
        for label, number in numbers.items():
            classes_XYZ[labels_CXYZ[0] == label] = number
        return classes_XYZ

    def resampled(self, values_CXYZ: Array, spacing: Sequence[float], mode: str = "trilinear") -> Array:
        """Values on this volume's grid at another spacing. Masks need the mode nearest-exact."""
        shape = np.maximum(1, np.rint(self.size / spacing)).astype(int).tolist()
        return F.interpolate(torch.from_numpy(values_CXYZ)[None], shape, mode=mode)[0].numpy()

    def write_mask(self, logits_KXYZ: Tensor, file: Path) -> None:
        """Write the likeliest classes on the grid of the original file. Of its header, only the geometry is copied."""
        shape = self.values_CXYZ.shape[1:]
        best_XYZ = torch.full(shape, -torch.inf)
        classes_XYZ = np.zeros(shape, np.uint8)
        for number, logits_XYZ in enumerate(logits_KXYZ):  # all classes of a CT at once would take gigabytes
            logits_XYZ = F.interpolate(logits_XYZ[None, None], shape, mode="trilinear")[0, 0]
            classes_XYZ[(logits_XYZ > best_XYZ).numpy()] = number
            best_XYZ = best_XYZ.maximum(logits_XYZ)
        back = orientations.ornt_transform(RAS, orientations.io_orientation(self.affine))
        image = nib.Nifti1Image(orientations.apply_orientation(classes_XYZ, back), None)
        image.header.set_zooms(self.header.get_zooms()[:3])
        image.header.set_xyzt_units(self.header.get_xyzt_units()[0])
        image.set_qform(*self.header.get_qform(coded=True))
        image.set_sform(*self.header.get_sform(coded=True))
        nib.save(image, file)

    def _corners(self) -> Array:
        shape = self.header.get_data_shape()[:3]
        affine = self.affine @ orientations.inv_ornt_aff(orientations.io_orientation(self.affine), shape)
        return affines.apply_affine(affine, np.array([*np.ndindex(2, 2, 2)]) * self.values_CXYZ.shape[1:])


def labelled_cases(folder: Path, person: str, problems: Problems) -> list[Case]:
    """The cases of imagesTr and labelsTr. The test data is imagesTs if there is labelsTs, or else a part of them."""
    parts = {"Tr": "train", "Ts": "test"} if (folder / "labelsTs").is_dir() else {"Tr": ""}
    cases: list[Case] = []
    for part, split in parts.items():
        masks = _by_name(folder / f"labels{part}", problems)
        images = image_cases(folder / f"images{part}", problems, masks=[*masks])
        for name in sorted({*images, *masks}):
            with problems.of(f"images{part}/{name}"):
                if name not in images or name not in masks:
                    raise Unusable("an image has no mask, or a mask no image", "add the other file or remove this one")
                who = person_of(name, person)
                cases.append(Case(f"images{part}/{name}", images[name], masks[name], split or split_of(who), who))
    return cases


def image_cases(folder: Path, problems: Problems, masks: Sequence[str] = ()) -> dict[str, tuple[Path, ...]]:
    """The files of each case: NAME_0000, NAME_0001 and so on, or NAME alone."""
    files = _by_name(folder, problems)
    cases = defaultdict[str, tuple[Path, ...]](tuple)
    for name, file in files.items():
        case = re.sub(r"_\d{4}$", "", name)
        is_channel = name not in masks and f"{case}_0000" in files and name == f"{case}_{len(cases[case]):04}"
        cases[case if is_channel else name] += (file,)
    return dict(cases)


def class_numbers(folder: Path, classes: Sequence[str], channels: Sequence[str]) -> dict[int, int]:
    """The model's class for each label of the site's masks, matched by the names in its dataset.json."""
    try:
        about = json.loads((folder / "dataset.json").read_text("utf-8-sig"))
        pairs = [(k, v) if isinstance(v, str) and k.isdecimal() else (v, k) for k, v in about["labels"].items()]
        names = {int(label): name.casefold() for label, name in pairs}
        own = about.get("channel_names") or about["modality"]
        own_channels = [own[str(number)].casefold() for number in range(len(own))]
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        labels = {name: number for number, name in enumerate(("background", *classes))}
        example = json.dumps({"channel_names": dict(enumerate(channels)), "labels": labels}, ensure_ascii=False)
        raise OperatorError(f"the site's folder needs a dataset.json such as {example}").without_data() from None
    wanted = [name.casefold() for name in ("background", *classes)]
    if {*names.values()} != {*wanted} or len(names) != len(pairs):  # an organ that was never drawn is not background
        raise OperatorError(f"the labels of dataset.json must be the recipe's: {', '.join(wanted)}").without_data()
    if own_channels != [name.casefold() for name in channels]:
        raise OperatorError(f"the channels of dataset.json must be, in order: {', '.join(channels)}").without_data()
    return {label: wanted.index(name) for label, name in names.items()}


def slices(image_XYZ: Array, mask_XYZ: Array, spacing: Sequence[float]) -> list[Image.Image]:
    """The sagittal, coronal and axial slice with most of the mask, as radiologists view them, with the sides marked."""
    low, high = np.percentile(image_XYZ, (0.5, 99.5))
    tiles: list[Image.Image] = []
    for axis, (left, right, top) in enumerate(("APS", "RLS", "RLA")):
        area = (mask_XYZ > 0).sum(tuple({0, 1, 2} - {axis}))
        at = int(area.argmax()) if area.any() else len(area) // 2
        gray, mask = (values.take(at, axis).T[::-1, ::-1, None] for values in (image_XYZ, mask_XYZ))
        gray = 255 * ((gray - low) / (high - low or 1)).clip(0, 1)
        colored = np.where(mask > 0, 0.6 * gray + 0.4 * COLORS[(mask[..., 0] - 1) % len(COLORS)], gray)
        size = np.delete(np.multiply(image_XYZ.shape, spacing), axis)
        width, height = np.ceil(size / size.max() * TILE).astype(int).tolist()
        tiles.append(Image.fromarray(colored.astype(np.uint8)).resize((width, height), Image.Resampling.NEAREST))
        for letter, place in ((left, (8, height / 2)), (right, (width - 8, height / 2)), (top, (width / 2, 9))):
            ImageDraw.Draw(tiles[-1]).text(
                place, letter, anchor="mm", font_size=14, stroke_width=2, stroke_fill="black"
            )
    return tiles


def _by_name(folder: Path, problems: Problems) -> dict[str, Path]:
    files: dict[str, Path] = {}
    for file in [folder] if folder.is_file() else files_in(folder):
        with problems.of(file.name):
            name, is_nifti = re.subn(r"\.nii(\.gz)?$", "", file.name, flags=re.IGNORECASE)
            if file.suffix != ".json" and not is_nifti:  # dcm2niix writes a .json beside each volume
                raise Unusable("a file is not NIfTI", "remove it, or convert a DICOM series with dcm2niix")
            if is_nifti and files.setdefault(name, file) != file:
                raise Unusable("two files have the same name", "remove or rename one")
    return files


def _read(file: Path) -> Volume:
    with reading("export it again as NIfTI"):
        image: Any = nib.load(file)
        header = image.header
        values = image.get_fdata(dtype=np.float32, caching="unchanged")
        forms = [form for form, code in (header.get_sform(coded=True), header.get_qform(coded=True)) if code]
        if len({orientations.aff2axcodes(form) for form in forms}) != 1 or None in orientations.aff2axcodes(forms[0]):
            raise Unusable("a header has no orientation, or two that disagree", "convert it again with dcm2niix")
        if values.ndim not in (3, 4) or not np.isfinite(values).all():
            raise Unusable("a volume is not 3D, or contains NaN or infinity", "correct it or remove it")
        affine = np.diag([*[MILLIMETERS.get(header.get_xyzt_units()[0], 1.0)] * 3, 1.0]) @ forms[0]
    values = orientations.apply_orientation(values.reshape(*values.shape[:3], -1), orientations.io_orientation(affine))
    return Volume(np.moveaxis(values, 3, 0).copy(), affine, header)
