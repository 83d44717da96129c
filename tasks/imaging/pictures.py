"""Ordinary images, 2D DICOM and NIfTI files as the 8-bit pictures that a viewer shows.

An exported model comes with a copy of this file, so it imports nothing of Murmur. It needs numpy and Pillow, pydicom
for DICOM, and nibabel for NIfTI.
"""

import importlib
import re
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import ExifTags, Image, ImageOps

Array = np.ndarray[Any, Any]
Window = tuple[float, float] | None

# Pillow's names for what it decodes without running a program. PPM includes PGM and PBM.
FORMATS = ("PNG", "JPEG", "BMP", "TIFF", "PPM", "GIF", "WEBP", "JPEG2000", "PCX", "QOI", "AVIF")
PLANES = ("sagittal", "coronal", "axial")  # across the axes that point right, anterior and superior
SCAN_PERCENTILES = (0.5, 99.5)  # of a scan's values, which become black and white
MIN_SIDE = 8  # voxels: a narrower slice would be stretched to stripes
# The SOP classes of angiography and fluoroscopy. Their modality LUT is for measurements, not for display.
X_RAY_CLASSES = ("1.2.840.10008.5.1.4.1.1.12.1", "1.2.840.10008.5.1.4.1.1.12.2", "1.2.840.10008.5.1.4.1.1.12.3")
JPEG_2000_START = b"\xff\x4f\xff\x51"  # the markers SOC and SIZ
JPEG_2000_DEPTH = 42  # bytes from there to the first channel's sign and bits. Source: ITU-T T.800, A.5.1
PALETTE_COLORS = ("Red", "Green", "Blue")
# Pillow keeps only the high bytes of these PNG layouts. For each, the layout that makes it return the low ones, and
# their positions among its channels.
PNG_LOW_BYTES = {
    "RGB;16B": ("RGB;16L", [0, 1, 2]),
    "RGBA;16B": ("RGBA;16L", [0, 1, 2, 3]),
    "LA;16B": ("RGBA", [1, 1, 1, 3]),
}


class UnusableFile(ValueError):
    """A file can't be shown. The arguments are the reason and the remedy, without anything from the file."""


class Pictures(NamedTuple):
    """What was read of a file.

    Attributes:
        images: One upright image, or some slices of a scan.
        original: The values that the file stores.
        header: The tags of a DICOM file.
    """

    images: list[Image.Image]
    original: Array
    header: Any = None


class _Table(NamedTuple):
    """A DICOM lookup table, with the input of its first entry and the bits that it declares for an entry."""

    entries: Array
    first_input: int
    bits: int

    def look_up(self, values: Array) -> Array:
        indices = np.rint(values).astype(np.int64) - self.first_input
        return self.entries[indices.clip(0, len(self.entries) - 1)]


def read_pictures(file: str | Path, window: Window = None, slices: int = 32, plane: str = "axial") -> Pictures:
    """Read an image, or evenly spaced slices of a scan, in RGB. Transparent parts become black.

    Args:
        file: The image or scan.
        window: The values that become black and white, for DICOM, NIfTI and more than 8 bits. The default is a DICOM
            file's own window, or else the range of the values.
        slices: The most slices of a scan.
        plane: The direction of these slices.

    Raises:
        UnusableFile: The file has several frames, its values can't be decoded, or its slices are too narrow.
    """
    pictures = decode_pictures(Path(file), window, slices, plane)
    return pictures._replace(images=[image.convert("RGB") for image in pictures.images])


def decode_pictures(file: Path, window: Window, slices: int = 32, plane: str = "axial") -> Pictures:
    """Like `read_pictures`, but gray images keep their one channel. Resizing them is faster, with the same result."""
    if is_scan(file):
        nibabel = importlib.import_module("nibabel")
        scan = nibabel.as_closest_canonical(nibabel.squeeze_image(nibabel.load(file)))
        return slices_of(real_voxels(scan), window, slices, plane)

    with file.open("rb") as stream:
        has_dicom_signature = stream.read(132)[128:] == b"DICM"
        if has_dicom_signature or file.suffix.lower() == ".dcm":
            return _read_dicom(file, window)

        # TGA has no signature, so other files could be taken for it.
        image = Image.open(stream, formats=("TGA", *FORMATS) if file.suffix.lower() == ".tga" else FORMATS)
        if image.format != "MPO" and getattr(image, "n_frames", 1) > 1:  # cameras add previews to JPEG files
            raise UnusableFile("a file has several frames", "export one")
        if image.format == "TIFF" and not _is_plain_tiff(image):
            raise UnusableFile("a TIFF file has neither 8 bits nor 16 bits of gray", "export it as PNG")
        if image.format == "PNG" and image.tile[0].args in PNG_LOW_BYTES:
            return _read_16_bit_channels(file, image, window)
        if (values := _values_beyond_8_bits(file, image)) is not None:
            return Pictures([Image.fromarray(_to_8_bits(values, window))], values)
        ImageOps.exif_transpose(image, in_place=True)  # this also decodes it

    if image.mode.startswith("I"):  # more than 8 bits: `convert` would make all values above 255 white
        values = np.asarray(image)
        return Pictures([Image.fromarray(_to_8_bits(values, window))], values)
    if image.mode in ("L", "RGB") and not image.has_transparency_data:
        return Pictures([image], _without_needless_channels(np.asarray(image)))

    with_alpha = image.convert("RGBA")
    background = Image.new("RGBA", image.size, "black")
    on_black = Image.alpha_composite(background, with_alpha).convert("RGB")
    return Pictures([on_black], _without_needless_channels(np.asarray(with_alpha)))


def is_scan(file: Path) -> bool:
    return file.name.lower().endswith((".nii", ".nii.gz"))


def real_voxels(scan: Any) -> Array:
    """Return the voxels of a NIfTI image as float32. Raises UnusableFile unless each is one real number."""
    if scan.get_data_dtype().kind not in "iuf":
        raise UnusableFile("a scan has complex numbers or colors", "save its magnitude or gray values instead")
    return scan.get_fdata(dtype=np.float32, caching="unchanged")


def slices_of(values_XYZ: Array, window: Window, slices: int, plane: str) -> Pictures:
    """Return the middle slice of each of `slices` equal slabs of a scan in RAS order, or all slices if it has fewer.

    Raises UnusableFile if the slices are only a few voxels wide, as when a 2D image is read across its plane.
    """
    axis = PLANES.index(plane)
    _require_wide_slices(values_XYZ.shape, axis)
    depth = values_XYZ.shape[axis]
    count = min(slices, depth)
    indices = (2 * np.arange(count) + 1) * depth // (2 * count)

    if not window:
        low, high = np.percentile(values_XYZ, SCAN_PERCENTILES).tolist()
        window = (low, high) if low < high else (float(values_XYZ.min()), float(values_XYZ.max()))
    images = [Image.fromarray(_to_8_bits(viewed_slice(values_XYZ, index, axis), window)) for index in indices]
    return Pictures(images, values_XYZ)


def viewed_slice(values_XYZ: Array, index: int, axis: int) -> Array:
    """Return one slice as (rows, columns). Both axes are reversed, so that the patient's right is on the left."""
    return values_XYZ.take(index, axis).T[::-1, ::-1]


def real_world_values(scan: Any, stored: Array, frame: int = 0) -> Array:
    """Return the `stored` pixels of one frame of a DICOM file after its modality LUT or its rescaling.

    Raises UnusableFile if the tags would destroy the values.
    """
    high_bit = scan.get("HighBit") or 0
    if scan.get("BitsStored", high_bit + 1) <= high_bit < scan.BitsAllocated:  # pydicom would drop the highest bits
        raise UnusableFile("a file's HighBit doesn't fit its BitsStored", "export it again, or correct these tags")
    if scan.get("ModalityLUTSequence"):
        table = scan.ModalityLUTSequence[0]
        return _read_table(scan, table.LUTDescriptor, table.LUTData).look_up(stored)

    slope, intercept = rescaling(scan, frame)
    if not slope and stored.min() < stored.max():
        raise UnusableFile("a file's RescaleSlope is 0", "export it again, or correct this tag")
    return stored.astype(np.float64) * slope + intercept


def rescaling(scan: Any, frame: int) -> tuple[float, float]:
    """Return the slope and intercept of one frame of a DICOM file. A missing or empty one changes nothing."""
    sources = [*_frame_items(scan, frame, "PixelValueTransformationSequence"), scan]

    def number(keyword: str, default: float) -> float:
        values = (tags.get(keyword) for tags in sources)
        return next((float(value) for value in values if value is not None and str(value).strip()), default)

    return number("RescaleSlope", 1.0), number("RescaleIntercept", 0.0)


def padding_mask(scan: Any, stored: Array) -> Array:
    """Return which pixels only fill the rectangle. Source: DICOM PS3.3, C.7.5.1.1.2."""
    tag_values = (scan.get("PixelPaddingValue"), scan.get("PixelPaddingRangeLimit"))
    stated_limits = [value for value in tag_values if value is not None]
    limits = np.array(stated_limits, np.int64).astype(stored.dtype)  # writers confuse signed and unsigned values
    if not len(limits):
        return np.zeros(stored.shape, bool)
    return (limits.min() <= stored) & (stored <= limits.max())


def is_shown_inverted(scan: Any, frame: int) -> bool:
    """Return whether a viewer shows the higher real-world values of a grayscale DICOM frame darker."""
    table = _display_table(scan, frame)
    has_falling_table = table is not None and bool(table.entries[0] > table.entries[-1])
    return _has_inverse_presentation(scan) != has_falling_table


def render_dicom(scan: Any, stored: Array, window: Window) -> Array:
    """Return the `stored` pixels of a DICOM file with one frame in 8 bits. `window` doesn't apply to 8-bit colors.

    Raises UnusableFile if the tags would destroy the values.
    """
    color_model = scan.PhotometricInterpretation
    if color_model == "PALETTE COLOR":
        return _render_palette(scan, stored)
    if color_model.startswith("MONOCHROME"):
        return _render_each_value_once(scan, stored, window)
    if scan.BitsStored > 8 and window:  # pydicom has converted YBR to RGB
        return _to_8_bits(stored, window)
    return _to_8_bits(stored, (0, 2**scan.BitsStored - 1))


def _without_needless_channels(pixels: Array) -> Array:
    """Drop an opaque alpha channel and equal colors, so that an image has the same values however it was saved."""
    if pixels.ndim == 3 and pixels.shape[2] == 4 and pixels[..., 3].min() == 255:
        pixels = pixels[..., :3]
    is_gray = pixels.ndim == 3 and pixels.shape[2] == 3 and all(map(_has_equal_colors, pixels))
    return pixels[..., 0] if is_gray else pixels


def _has_equal_colors(row: Array) -> bool:
    return np.array_equal(row[:, 0], row[:, 1]) and np.array_equal(row[:, 0], row[:, 2])


def _read_16_bit_channels(file: Path, image: Any, window: Window) -> Pictures:
    """Read an opened PNG file with several channels of 16 bits. All colors get the same window."""
    layout, channels = PNG_LOW_BYTES[image.tile[0].args]
    high_bytes = np.asarray(ImageOps.exif_transpose(image))
    with Image.open(file) as again:
        again.tile = [tile._replace(args=layout) for tile in again.tile]
        low_bytes = np.asarray(ImageOps.exif_transpose(again))[..., channels]
    values = high_bytes.astype(np.uint16) << 8 | low_bytes

    pixels = _to_8_bits(values[..., :3], window)
    if len(channels) == 4:
        opacity = values[..., 3:] / 65535
        pixels = np.rint(pixels * opacity).astype(np.uint8)
    return Pictures([Image.fromarray(pixels)], values)


def _values_beyond_8_bits(file: Path, image: Any) -> Array | None:
    """Return the stored values of an opened PGM, PPM or JPEG 2000 file with more than 8 bits. Pillow rescales them."""
    if image.format == "PPM":
        return _netpbm_values(file, image)
    if image.format == "JPEG2000":
        return _jpeg_2000_values(file, image)
    return None


def _netpbm_values(file: Path, image: Any) -> Array | None:
    if image.mode == "F":
        raise UnusableFile("an image has floating-point values", "export it as PNG")

    (tile,) = image.tile
    has_deep_colors = image.mode == "RGB" and tile.codec_name != "raw" and tile.args[-1] > 255
    if image.mode != "I" and not has_deep_colors:
        return None

    shape = (image.height, image.width, 3) if has_deep_colors else (image.height, image.width)
    content = file.read_bytes()[tile.offset :]
    if tile.codec_name == "ppm_plain":
        numbers = re.sub(rb"#[^\r\n]*", b"", content).split()
        values = np.array([int(number) for number in numbers], np.uint16)
    else:
        values = np.frombuffer(content, ">u2", count=int(np.prod(shape)))
    return values.astype(np.uint16).reshape(shape)


def _jpeg_2000_values(file: Path, image: Any) -> Array | None:
    content = file.read_bytes()
    start = 0 if content.startswith(JPEG_2000_START) else content.index(JPEG_2000_START, content.index(b"jp2c"))
    is_signed, highest_bit = divmod(content[start + JPEG_2000_DEPTH], 128)
    bits = highest_bit + 1
    if bits <= 8:
        return None
    if bits > 16 or image.mode != "I;16":
        raise UnusableFile("a JPEG 2000 file has neither 8 bits nor 10 to 16 bits of gray", "export it as PNG")

    values = np.asarray(image) >> (16 - bits)
    if is_signed:
        return (values.astype(np.int32) - 2**highest_bit).astype(np.int16)
    return values


def _require_wide_slices(shape: tuple[int, ...], axis: int) -> None:
    sides = np.delete(shape, axis)
    if sides.min() >= MIN_SIDE:
        return
    remedy = "remove the file"
    if sorted(shape)[1] >= MIN_SIDE:
        remedy = f'set plane = "{PLANES[np.argmin(shape)]}" in the recipe\'s [model], or {remedy}'
    raise UnusableFile(f"a scan's {PLANES[axis]} slices are less than {MIN_SIDE} voxels wide", remedy)


def _frame_items(scan: Any, frame: int, sequence: str) -> list[Any]:
    """Return the items of a sequence in an enhanced file's groups: first the frame's own, then the shared ones."""
    own_groups = list(scan.get("PerFrameFunctionalGroupsSequence") or ())[frame : frame + 1]
    shared_groups = scan.get("SharedFunctionalGroupsSequence") or ()
    return [item for groups in (*own_groups, *shared_groups) for item in groups.get(sequence) or ()]


def _read_dicom(file: Path, window: Window) -> Pictures:
    """Read the one frame of a DICOM file."""
    scan = importlib.import_module("pydicom").dcmread(file)
    if int(scan.get("NumberOfFrames") or 1) > 1:
        raise UnusableFile("a file has several frames", "export one, or convert a scan with murmur images import")
    try:
        stored = scan.pixel_array
    except RuntimeError:  # no decoder for its compression is installed, or all have failed
        remedy = "install the extra images; for JPEG with 12 bits, also pylibjpeg-libjpeg"
        raise UnusableFile("a compressed DICOM file needs another decoder, or is damaged", remedy) from None
    return Pictures([Image.fromarray(render_dicom(scan, stored, window))], stored, scan)


def _render_palette(scan: Any, stored: Array) -> Array:
    if "RedPaletteColorLookupTableData" not in scan:  # the palette is stored in segments
        colors = importlib.import_module("pydicom.pixels").apply_color_lut(stored, scan)[..., :3]
        brightest = 255 if colors.max() < 256 else 65535
        return _to_8_bits(colors, (0, brightest))

    descriptor = scan.RedPaletteColorLookupTableDescriptor  # the same for all colors
    tables = [_read_table(scan, descriptor, scan.get(f"{name}PaletteColorLookupTableData")) for name in PALETTE_COLORS]
    colors = np.stack([table.look_up(stored) for table in tables], 2)
    return _to_8_bits(colors, (0, _white_of(*tables)))


def _render_each_value_once(scan: Any, stored: Array, window: Window) -> Array:
    """Return `_render_grayscale`, computed for each value that occurs instead of for each of millions of pixels."""
    if stored.dtype.kind not in "iu" or stored.itemsize > 2:
        return _render_grayscale(scan, stored, window)

    codes = stored.view(f"u{stored.itemsize}")
    occurs = np.zeros(2**16, bool)
    occurs[codes] = True
    values = np.flatnonzero(occurs).astype(codes.dtype).view(stored.dtype)

    gray_by_code = np.zeros(2**16, np.uint8)
    gray_by_code[occurs] = _render_grayscale(scan, values, window)
    return gray_by_code[codes]


def _render_grayscale(scan: Any, stored: Array, window: Window) -> Array:
    """Return the `stored` pixels of a grayscale DICOM file as a viewer shows them: rescaled, windowed, padding black.

    Without `window`, the file's own is used, or else the range of the pixels that are not padding.
    """
    # Enhanced files have their window in nested groups. Copy it to where other files have it.
    for tags in _frame_items(scan, 0, "FrameVOILUTSequence")[:1]:
        scan.update(tags)

    values = stored if scan.get("SOPClassUID") in X_RAY_CLASSES else real_world_values(scan, stored)
    is_padding = padding_mask(scan, stored)
    if not window:
        values, window = _apply_file_window(scan, values)
    if not window:
        visible = values if is_padding.all() else values[~is_padding]
        window = float(visible.min()), float(visible.max())

    gray = _to_8_bits(values, window)
    if _has_inverse_presentation(scan):
        gray = 255 - gray
    gray[is_padding] = 0
    return gray


def _has_inverse_presentation(scan: Any) -> bool:
    return scan.PhotometricInterpretation == "MONOCHROME1" or scan.get("PresentationLUTShape") == "INVERSE"


def _apply_file_window(scan: Any, values: Array) -> tuple[Array, Window]:
    """Return the values after the file's lookup table or sigmoid, if any, and the window in which to show them.

    The window is None if the file has none. Source: DICOM PS3.3, C.11.2.1.2 and C.11.2.1.3.
    """
    if table := _display_table(scan, 0):
        return table.look_up(values), (0, _white_of(table))
    if scan.get("WindowCenter") is None or scan.get("WindowWidth") is None:
        return values, None

    # Of several windows, the first is used.
    center = float(np.ravel(scan.WindowCenter)[0])
    width = float(np.ravel(scan.WindowWidth)[0])
    if width <= 0:  # the standard forbids it, but some writers use it for "no window"
        return values, None

    function = scan.get("VOILUTFunction") or "LINEAR"
    if function == "SIGMOID":
        return np.tanh(2 * (values - center) / width), (-1, 1)

    black = center - width / 2
    white = center + width / 2
    # LINEAR is made for whole numbers, and takes 1 off the width. That would spoil a narrow window on fractions.
    is_narrow = width <= 1 or (width < 256 and (values % 1).any())
    if function == "LINEAR" and not is_narrow:
        white -= 1
    return values, (black, white)


def _display_table(scan: Any, frame: int) -> _Table | None:
    """Return the first VOI LUT of a frame, if it has one."""
    for tags in (*_frame_items(scan, frame, "FrameVOILUTSequence")[:1], scan):
        if items := tags.get("VOILUTSequence"):
            return _read_table(scan, items[0].LUTDescriptor, items[0].LUTData)
    return None


def _read_table(scan: Any, descriptor: Any, data: Any) -> _Table:
    """Decode a lookup table. pydicom fails on some depths, and wraps the index of 8-bit entries at 256.

    Source: DICOM PS3.3, C.11.1.1.1.
    """
    count, first_input, bits = descriptor
    count = count % 2**16 or 2**16

    if isinstance(data, bytes):
        byte_order = "<" if scan.file_meta.TransferSyntaxUID.is_little_endian else ">"
        data = np.frombuffer(data, f"{byte_order}u2", len(data) // 2)
    entries = np.ravel(data).astype("<u2")
    if bits == 8 and len(entries) == (count + 1) // 2:  # each word has two entries
        entries = entries.view(np.uint8)

    if len(entries) < count:
        raise UnusableFile("a file's lookup table is shorter than it declares", "export it again")
    return _Table(entries[:count], first_input, bits)


def _white_of(*tables: _Table) -> int:
    """Return the highest value of the declared bits, or the highest entry if it has more or fewer bits."""
    highest = max(int(table.entries.max()) for table in tables)
    bits = tables[0].bits
    return 2**bits - 1 if highest.bit_length() == bits else highest


def _to_8_bits(values: Array, window: Window) -> Array:
    """Map the window, by default the values' range, linearly to 0 to 255. Values outside it are clipped."""
    low, high = window or (float(values.min()), float(values.max()))
    brightness = ((values.astype(np.float32) - low) / (high - low or 1)).clip(0, 1)
    return np.rint(255 * brightness).astype(np.uint8)


def _is_plain_tiff(image: Any) -> bool:
    """Return whether Pillow keeps a TIFF file's values. It drops the low bytes of colors, and inverts only 8 bits."""
    bits = max(image.tag_v2.get(ExifTags.Base.BitsPerSample, (1,)))
    is_zero_black = image.tag_v2.get(ExifTags.Base.PhotometricInterpretation) == 1
    return bits <= 8 or (image.mode == "I;16" and is_zero_black)
