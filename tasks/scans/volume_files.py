"""Files of 3D scans and their geometry. In memory, axes point right, anterior and superior (RAS).

C = channels, K = classes with the background, X, Y, Z = voxels
"""

from collections.abc import Callable, Sequence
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

from ..imaging.pictures import real_voxels, viewed_slice
from ..imaging.scan_files import TILE, reading
from ..reading.examples import Array
from ..reading.problems import Unusable
from .itk_files import is_itk_file, load_as_nifti

RAS = orientations.axcodes2ornt("RAS")
MILLIMETERS = {"meter": 1000.0, "micron": 0.001}  # in one unit of a NIfTI header
SAME_PLACE = 0.25  # the tolerance for positions, in voxels: programs round headers, and a qform can't hold every sform
SAME_SPACING = 0.01  # the relative tolerance for the two spacings of a header
MAX_SHEAR = 1  # degrees: this stretches a shape by less than 2%
SHEARED = (
    "a scan's axes are not at right angles, as after gantry tilt, so the model sees it distorted",
    "resample it and any mask to right angles; dcm2niix writes such a scan with _Tilt in its name",
)
LABEL_MAP = 'correct the mask, or name its labels in the option label_map, as in {1 = "liver", 4 = "tumor"}'
UNKNOWN_LABEL = "a mask has a label that dataset.json does not name", LABEL_MAP
COLORS = np.array([(230, 159, 0), (86, 180, 233), (0, 158, 115), (240, 228, 66), (213, 94, 0), (204, 121, 167)])
SIDE_LETTERS = ("APS", "RLS", "RLA")  # the body's side at the left, right and top of a slice across each axis


@dataclass(frozen=True, slots=True)
class Volume:
    """A 3D scan with its geometry.

    Attributes:
        values_CXYZ: The voxels in RAS order, as float32 unless they are a mask.
        affine: The transform from the file's own voxel indices to millimeters.
        header: The file's header.
    """

    values_CXYZ: Array
    affine: Array
    header: Any

    @staticmethod
    def read(files: Sequence[Path]) -> Volume:
        """Read the files as the channels of one volume. Raises Unusable if one can't be used or they don't align."""
        first, *others = map(_read_volume, files)
        if not others:
            return first
        for other in others:
            first.require_fit(other, "the channels of a case differ in size or position")
        values_CXYZ = np.concatenate([volume.values_CXYZ for volume in (first, *others)])
        return Volume(values_CXYZ, first.affine, first.header)

    @property
    def spacing(self) -> Array:
        """The millimeters between voxels along X, Y and Z."""
        spacing_in_file = np.linalg.norm(self.affine[:3, :3], axis=0)
        ras_axis_of_file_axis = orientations.io_orientation(self.affine)[:, 0]
        return spacing_in_file[ras_axis_of_file_axis.argsort()]

    @property
    def size(self) -> Array:
        """The extent in millimeters along X, Y and Z."""
        return self.spacing * self.values_CXYZ.shape[1:]

    @property
    def tilt(self) -> float:
        """The largest angle in degrees between an axis and the body's. Resampling doesn't remove it."""
        directions = self.affine[:3, :3] / np.linalg.norm(self.affine[:3, :3], axis=0)
        cosines = np.abs(directions).max(0)  # between each axis and the closest axis of the body
        return float(np.degrees(np.arccos(min(1.0, cosines.min()))))

    @property
    def is_sheared(self) -> bool:
        """Whether two axes are not at a right angle. Slices and resampling assume that they are."""
        directions = self.affine[:3, :3] / np.linalg.norm(self.affine[:3, :3], axis=0)
        cosines = directions.T @ directions - np.eye(3)  # between each two axes
        return bool(np.abs(cosines).max() > np.sin(np.radians(MAX_SHEAR)))

    def require_fit(self, other: Volume, rule: str) -> None:
        """Raise Unusable unless the voxels of both are at the same places, in whatever order they are stored."""
        if (
            self.values_CXYZ.shape[1:] != other.values_CXYZ.shape[1:]
            or np.abs(self._corners() - other._corners()).max() > SAME_PLACE * self.spacing.min()
        ):
            raise Unusable(rule, "export both on the same grid")

    def mask(self, file: Path, numbers: dict[int, int], other_labels: set[int] | None = None) -> Array:
        """Read this volume's mask, and return the model's class of each voxel as (X, Y, Z) uint8.

        Args:
            file: The mask.
            numbers: The model's class for each label of the site.
            other_labels: If it is given, further labels are added to it, and become background.

        Raises:
            Unusable: The mask can't be read, is on another grid, or has a value that is not one of the labels.
        """
        mask = _read_volume(file, _mask_voxels)
        self.require_fit(mask, "a mask differs from its image in size, spacing or position")

        if len(mask.values_CXYZ) > 1:
            raise Unusable(*UNKNOWN_LABEL)

        # Plane by plane, because each step on a whole CT would need 300 MB.
        classes_XYZ = np.zeros(mask.values_CXYZ.shape[1:], np.uint8)
        for x, values_YZ in enumerate(mask.values_CXYZ[0]):
            labels_YZ = _whole_numbers(values_YZ)
            for label in _labels_in(labels_YZ):
                if label not in numbers:
                    if other_labels is None:
                        raise Unusable(*UNKNOWN_LABEL)
                    other_labels.add(label)
                elif numbers[label]:
                    classes_XYZ[x, labels_YZ == label] = numbers[label]
        return classes_XYZ

    def resampled(self, values_CXYZ: Array, spacing: Sequence[float], mode: str = "trilinear") -> Array:
        """Resample values on this volume's grid to another spacing in millimeters. Masks need `nearest-exact`."""
        shape = np.maximum(1, np.rint(self.size / spacing)).astype(int).tolist()
        return F.interpolate(torch.from_numpy(values_CXYZ)[None], shape, mode=mode)[0].numpy()

    def write_mask(self, logits_KXYZ: Tensor, file: Path) -> Array:
        """Write the likeliest class of each voxel as a NIfTI file, on the grid of this volume's original file.

        The logits may have any spacing. Of the original header, only the geometry is copied.

        Returns:
            The classes, in RAS order.
        """
        shape = self.values_CXYZ.shape[1:]

        best_XYZ = torch.full(shape, -torch.inf)
        classes_XYZ = np.zeros(shape, np.uint8)
        for number, logits_XYZ in enumerate(logits_KXYZ):  # all classes of a CT at once would take gigabytes
            logits_XYZ = F.interpolate(logits_XYZ[None, None], shape, mode="trilinear")[0, 0]
            classes_XYZ[(logits_XYZ > best_XYZ).numpy()] = number
            best_XYZ = best_XYZ.maximum(logits_XYZ)

        to_file_order = orientations.ornt_transform(RAS, orientations.io_orientation(self.affine))
        image = nib.Nifti1Image(orientations.apply_orientation(classes_XYZ, to_file_order), None)
        image.header.set_zooms(self.header.get_zooms()[:3])
        image.header.set_xyzt_units(self.header.get_xyzt_units()[0])
        image.set_qform(*self.header.get_qform(coded=True))
        image.set_sform(*self.header.get_sform(coded=True))
        nib.save(image, file)
        return classes_XYZ

    def _corners(self) -> Array:
        """Return the positions of the volume's eight corners in millimeters, in RAS order, with the shape (8, 3)."""
        file_shape = self.header.get_data_shape()[:3]
        ras_affine = self.affine @ orientations.inv_ornt_aff(orientations.io_orientation(self.affine), file_shape)
        corner_voxels = np.array(list(np.ndindex(2, 2, 2))) * self.values_CXYZ.shape[1:]
        return affines.apply_affine(ras_affine, corner_voxels)


def draw_slices(image_XYZ: Array, mask_XYZ: Array, spacing: Sequence[float]) -> list[Image.Image]:
    """Draw the sagittal, coronal and axial slice with most of the mask, or the middle ones if the mask is empty.

    The slices are oriented as radiologists view them, with the mask in color and letters for the sides of the body.
    `spacing` is the size of a voxel in millimeters, which gives them their true proportions.
    """
    low, high = np.percentile(image_XYZ, (0.5, 99.5))
    tiles: list[Image.Image] = []
    for axis, side_letters in enumerate(SIDE_LETTERS):
        other_axes = tuple({0, 1, 2} - {axis})
        mask_areas = (mask_XYZ > 0).sum(other_axes)
        index = int(mask_areas.argmax()) if mask_areas.any() else len(mask_areas) // 2

        gray = viewed_slice(image_XYZ, index, axis)[..., None]
        gray = 255 * ((gray - low) / (high - low or 1)).clip(0, 1)
        mask = viewed_slice(mask_XYZ, index, axis)[..., None]
        class_colors = COLORS[(mask[..., 0] - 1) % len(COLORS)]
        colored = np.where(mask > 0, 0.6 * gray + 0.4 * class_colors, gray)

        size_mm = np.delete(np.multiply(image_XYZ.shape, spacing), axis)
        width, height = np.ceil(size_mm / size_mm.max() * TILE).astype(int).tolist()
        tile = Image.fromarray(colored.astype(np.uint8)).resize((width, height), Image.Resampling.NEAREST)
        _mark_sides(tile, side_letters)
        tiles.append(tile)
    return tiles


def _mark_sides(tile: Image.Image, letters: str) -> None:
    """Write three letters on a picture: at its left, its right and its top."""
    width, height = tile.size
    positions = ((8, height / 2), (width - 8, height / 2), (width / 2, 9))
    for letter, position in zip(letters, positions, strict=True):
        ImageDraw.Draw(tile).text(position, letter, anchor="mm", font_size=14, stroke_width=2, stroke_fill="black")


def _whole_numbers(values: Array) -> Array:
    if values.dtype.kind != "f":
        return values
    labels = np.rint(values)
    if np.abs(labels - values).max() > 1e-3:  # scaled files have small errors
        raise Unusable("a mask has values between its labels", "resample masks by nearest neighbor")
    return labels


def _labels_in(labels_YZ: Array) -> list[int]:
    """Return the different values of a plane. Most voxels repeat their neighbor, and need not be sorted."""
    changes = labels_YZ[:, 1:][labels_YZ[:, 1:] != labels_YZ[:, :-1]]
    return np.union1d(labels_YZ[:, 0], changes).tolist()


def _mask_voxels(image: Any) -> Array:
    """Return a mask's voxels. Most masks are whole numbers of one byte, which need no conversion."""
    is_scaled = nib.is_proxy(image.dataobj) and (image.dataobj.slope, image.dataobj.inter) != (1, 0)
    if image.get_data_dtype().kind in "iu" and not is_scaled:
        return np.asarray(image.dataobj)
    return real_voxels(image)


def _read_volume(file: Path, voxels: Callable[[Any], Array] = real_voxels) -> Volume:
    """Read a file in RAS order, with its affine in millimeters. A fourth axis becomes the channels.

    Raises Unusable if the file can't be read, has no clear geometry, or is not a volume of finite real numbers.
    """
    # `reading` turns a library's errors into `Unusable` with this remedy, because they may quote paths and tags.
    with reading("export it again as NIfTI"):
        image: Any = load_as_nifti(file) if is_itk_file(file) else nib.load(file)
        header = image.header
        values = voxels(image)

        # A header has up to two affines, sform and qform. The code 0 means that one is not set.
        coded_affines = (header.get_sform(coded=True), header.get_qform(coded=True))
        stated_affines = [affine for affine, code in coded_affines if code]
        axis_codes = {orientations.aff2axcodes(affine) for affine in stated_affines}
        if len(axis_codes) != 1 or None in orientations.aff2axcodes(stated_affines[0]):
            raise Unusable("a header has no orientation, or two that disagree", "convert it again with dcm2niix")
        if values.ndim not in (3, 4) or not np.isfinite(values).all():
            raise Unusable("a volume is not 3D, or contains NaN or infinity", "correct it or remove it")

        # The qform takes its spacing from pixdim, and so do many programs even if only the sform is set.
        if not np.allclose(affines.voxel_sizes(stated_affines[0]), header.get_zooms()[:3], rtol=SAME_SPACING, atol=0):
            remedy = "give its sform and its pixdim the true spacing, or convert it again with dcm2niix"
            raise Unusable("a header has two spacings that disagree", remedy)

        spatial_unit, _ = header.get_xyzt_units()
        scale = MILLIMETERS.get(spatial_unit, 1.0)
        affine = np.diag([scale, scale, scale, 1.0]) @ stated_affines[0]

    values_XYZC = values.reshape(*values.shape[:3], -1)
    values_XYZC = orientations.apply_orientation(values_XYZC, orientations.io_orientation(affine))
    return Volume(_contiguous(np.moveaxis(values_XYZC, 3, 0)), affine, header)


def _contiguous(values_CXYZ: Array) -> Array:
    """Return a copy in C order. NIfTI has the opposite order, and one plane at a time stays in the CPU's cache."""
    copy_CXYZ = np.empty(values_CXYZ.shape, values_CXYZ.dtype)
    for y in range(values_CXYZ.shape[2]):
        copy_CXYZ[:, :, y] = values_CXYZ[:, :, y]
    return copy_CXYZ
