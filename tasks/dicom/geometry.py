"""Whether the slices of a series form one regular grid, and whether a converted scan is on that grid.

S = slices. The last axis of a position has its three coordinates.
"""

import numpy as np

from ..reading.examples import Array
from ..reading.problems import Unusable
from .headers import Plane
from .series import Series

MAX_SHIFT = 0.25  # of a slice from its place in the grid, in voxels: headers have rounded positions
SAME_DIRECTION = 1e-3  # the tolerance for direction cosines, and the relative one for the pixel spacing
SAME_POSITION_MM = 0.01
LPS_TO_RAS = np.array([-1, -1, 1])  # from DICOM's coordinates to NIfTI's

OTHER_SERIES = "select another series with --series"
BY_HAND = f"{OTHER_SERIES}, or convert it with dcm2niix, check the result and add it to the table"


def require_regular_grid(series: Series) -> None:
    """Raise Unusable unless the series is one gray volume of parallel, evenly spaced slices without tilt.

    dcm2niix would split other series, or interpolate them with only a warning.
    """
    _require_one_kind_of_slice(series)

    planes = series.planes
    row_direction, column_direction = np.reshape(planes[0].orientation, (2, 3))
    normal = np.cross(row_direction, column_direction)
    positions_S3 = np.array([plane.position for plane in planes])
    depths_S = np.sort(positions_S3 @ normal)
    if np.diff(depths_S).min() < SAME_POSITION_MM:
        raise Unusable("a series has several volumes, such as phases, echoes or time points", BY_HAND)

    even_depths_S, gap_mm = np.linspace(depths_S[0], depths_S[-1], len(planes), retstep=True)
    is_uneven = np.abs(depths_S - even_depths_S).max() > MAX_SHIFT * gap_mm
    if is_uneven or _skips_slices(series, float(gap_mm)):
        raise Unusable("slices are missing or unevenly spaced", f"export the whole series again, or {OTHER_SERIES}")

    # dcm2niix asks users to validate its tilt correction, which misplaces one of its own two tilted phantom scans.
    shift_mm = max(np.ptp(positions_S3 @ direction) for direction in (row_direction, column_direction))
    if shift_mm > MAX_SHIFT * min(planes[0].spacing):
        raise Unusable("the slices are sheared, as by gantry tilt", BY_HAND)


def with_even_slices(series: Series, affine: Array) -> Array:
    """Return a NIfTI file's affine with its slices spread evenly from the series' first position to its last.

    dcm2niix takes the distance of the first two slices for all. If positions are rounded, its error adds up.
    """
    planes = series.planes
    direction = affine[:3, 2] / np.linalg.norm(affine[:3, 2])
    depths_S = np.array([plane.position for plane in planes]) * LPS_TO_RAS @ direction

    corrected = affine.copy()
    corrected[:3, 2] = direction * np.ptp(depths_S) / (len(planes) - 1)
    corrected[:3, 3] += direction * (depths_S.min() - affine[:3, 3] @ direction)
    return corrected


def is_on_grid(series: Series, affine: Array, shape: tuple[int, ...]) -> bool:
    """Return whether a NIfTI file has a voxel for each pixel of the series, at the place that DICOM states.

    The file's axes must be the columns, rows and slices, each in either direction.
    """
    rows, columns = series.first.shape
    planes = series.planes
    if shape != (columns, rows, len(planes)):
        return False

    to_voxels = np.linalg.inv(affine)
    corner_voxels: set[tuple[int, ...]] = set()
    for plane in planes:
        row_direction, column_direction = np.reshape(plane.orientation, (2, 3))
        width = row_direction * plane.spacing[1] * (columns - 1)
        height = column_direction * plane.spacing[0] * (rows - 1)
        for offset in (0, width, height, width + height):
            corner = (np.array(plane.position) + offset) * LPS_TO_RAS
            voxel = np.rint(to_voxels[:3] @ (*corner, 1))
            corner_voxels.add(tuple(map(int, voxel)))
    return corner_voxels == {(x, y, z) for x in (0, columns - 1) for y in (0, rows - 1) for z in range(len(planes))}


def voxels_of(plane: Plane, shape: tuple[int, ...], affine: Array) -> tuple[Array, ...]:
    """Return the index of a slice in a NIfTI file that `is_on_grid`: for each axis, an array with the slice's shape."""
    to_voxels = np.linalg.inv(affine)[:3]
    row_direction, column_direction = np.reshape(plane.orientation, (2, 3)) * LPS_TO_RAS
    first = to_voxels @ (*(plane.position * LPS_TO_RAS), 1)
    to_next_column = to_voxels[:, :3] @ row_direction * plane.spacing[1]
    to_next_row = to_voxels[:, :3] @ column_direction * plane.spacing[0]

    rows, columns = np.indices(shape, sparse=True)
    steps_by_axis = np.rint([first, to_next_row, to_next_column]).astype(int).T
    return tuple(start + rows * row_step + columns * column_step for start, row_step, column_step in steps_by_axis)


def _require_one_kind_of_slice(series: Series) -> None:
    headers = series.headers
    if any("MOSAIC" in header.image_type for header in headers):
        raise Unusable("a series has mosaics, as in functional or diffusion MRI", BY_HAND)
    if not all(header.planes for header in headers):
        remedy = f"export it with ImagePositionPatient, ImageOrientationPatient and PixelSpacing, or {OTHER_SERIES}"
        raise Unusable("slices or frames have no position, as in a video", remedy)
    if any(header.color_model != "MONOCHROME2" for header in headers):
        raise Unusable("a scan is in color or inverted", OTHER_SERIES)
    if len({header.echo for header in headers}) > 1:
        raise Unusable("a series has several echoes", BY_HAND)

    planes = series.planes
    orientations_S6 = np.array([plane.orientation for plane in planes])
    if np.ptp(orientations_S6, axis=0).max() > SAME_DIRECTION:
        raise Unusable("the slices have different orientations", BY_HAND)

    spacings_S2 = np.array([plane.spacing for plane in planes])
    has_one_spacing = np.allclose(spacings_S2, spacings_S2[0], rtol=SAME_DIRECTION)
    if not has_one_spacing or len({header.shape for header in headers}) > 1:
        raise Unusable("the slices have different sizes", BY_HAND)


def _skips_slices(series: Series, gap_mm: float) -> bool:
    """Return whether evenly spaced slices lack others in between: their numbers have gaps, and so has the body."""
    numbers = {header.instance_number for header in series.headers if header.instance_number is not None}
    thickness_mm = series.first.thickness_mm
    if not numbers or not thickness_mm:
        return False
    return max(numbers) - min(numbers) >= len(series.headers) and gap_mm > 1.5 * thickness_mm
