"""PNG, JPEG and 2D DICOM files, read as a viewer shows them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageOps

from .options import library
from .scan_files import Array, Unusable, reading

Window = tuple[float, float] | None


def read_image(file: Path, window: Window = None) -> Image.Image:
    """Read a PNG, JPEG or DICOM file as an upright 8-bit RGB image. Transparent parts become black.

    Args:
        file: The image.
        window: The values that become black and white, for DICOM and for more than 8 bits. The default is a DICOM
            file's own window, or else the image's lowest and highest value.

    Raises:
        Unusable: The file can't be read, or has several frames.
    """
    # `reading` turns a library's errors into `Unusable` with this remedy, because they may quote paths and tags.
    with reading("export it again as PNG, JPEG or DICOM, or remove it"), file.open("rb") as stream:
        has_dicom_signature = stream.read(132)[128:] == b"DICM"
        if has_dicom_signature or file.suffix.lower() == ".dcm":
            return _read_dicom(file, window).convert("RGB")

        image = Image.open(stream, formats=("PNG", "JPEG"))
        if image.format == "PNG" and getattr(image, "n_frames", 1) > 1:
            raise Unusable("a file has several frames", "export one")
        image = ImageOps.exif_transpose(image)

        if image.mode.startswith("I"):  # more than 8 bits: `convert` would make all values above 255 white
            return Image.fromarray(_to_8_bits(np.asarray(image), window)).convert("RGB")
        background = Image.new("RGBA", image.size, "black")
        return Image.alpha_composite(background, image.convert("RGBA")).convert("RGB")


def _read_dicom(file: Path, window: Window) -> Image.Image:
    """Return the one frame of a DICOM file with 8 bits per channel. `window` applies only to grayscale images.

    Raises Unusable if the file has several frames, or if its pixels can't be decoded.
    """
    scan = library("pydicom").dcmread(file)
    pixel_tools = library("pydicom.pixels")
    if int(scan.get("NumberOfFrames") or 1) > 1:
        raise Unusable("a file has several frames", "export one, or convert it with dcm2niix for the task volumes")
    try:
        stored = scan.pixel_array
        color_model = scan.PhotometricInterpretation
    except RuntimeError:  # no decoder for its compression is installed, or all have failed
        remedy = "pip install python-gdcm; for JPEG with 12 bits, pylibjpeg and pylibjpeg-libjpeg"
        raise Unusable("a compressed DICOM file needs another decoder, or is damaged", remedy) from None

    if color_model == "PALETTE COLOR":
        colors = pixel_tools.apply_color_lut(stored, scan)[..., :3]
        brightest = 255 if colors.max() < 256 else 65535
        return Image.fromarray(_to_8_bits(colors, (0, brightest)))
    if not color_model.startswith("MONOCHROME"):  # pydicom has converted YBR to RGB
        return Image.fromarray(_to_8_bits(stored, (0, 2**scan.BitsStored - 1)))
    return _render_grayscale(scan, stored, color_model, window)


def _render_grayscale(scan: Any, stored: Array, color_model: str, window: Window) -> Image.Image:
    """Return the `stored` pixels of a grayscale DICOM file as a viewer shows them: rescaled, windowed, padding black.

    Without `window`, the file's own is used, or else the range of the pixels that are not padding. In the
    `color_model` MONOCHROME1, low values are white.
    """
    # Enhanced files have their rescaling and window in nested groups. Copy them to where other files have them.
    for groups in (*scan.get("SharedFunctionalGroupsSequence", ()), *scan.get("PerFrameFunctionalGroupsSequence", ())):
        for tags in (*groups.get("PixelValueTransformationSequence", ()), *groups.get("FrameVOILUTSequence", ())):
            scan.update(tags)

    values = library("pydicom.pixels").apply_modality_lut(stored, scan)
    is_padding = _padding_mask(scan, stored)
    if not window:
        values, window = _apply_file_window(scan, values)
    if not window:
        visible = values if is_padding.all() else values[~is_padding]
        window = float(visible.min()), float(visible.max())

    gray = _to_8_bits(values, window)
    if color_model == "MONOCHROME1" or scan.get("PresentationLUTShape") == "INVERSE":
        gray = 255 - gray
    gray[is_padding] = 0
    return Image.fromarray(gray)


def _apply_file_window(scan: Any, values: Array) -> tuple[Array, Window]:
    """Return the values after the file's lookup table or sigmoid, if any, and the window in which to show them.

    The window is None if the file has none. Source: DICOM PS3.3, C.11.2.1.2 and C.11.2.1.3.
    """
    if scan.get("VOILUTSequence"):
        values = library("pydicom.pixels").apply_voi(np.rint(values).astype(np.int64), scan)
        output_bits = scan.VOILUTSequence[0].LUTDescriptor[2]
        return values, (0, 2**output_bits - 1)
    if scan.get("WindowCenter") is None or scan.get("WindowWidth") is None:
        return values, None

    # Of several windows, the first is used.
    center = float(np.ravel(scan.WindowCenter)[0])
    width = float(np.ravel(scan.WindowWidth)[0])
    function = scan.get("VOILUTFunction") or "LINEAR"
    if function == "SIGMOID":
        return np.tanh(2 * (values - center) / width), (-1, 1)

    black = center - width / 2
    white = center + width / 2
    if function == "LINEAR":  # as opposed to LINEAR_EXACT
        white -= 1
    return values, (black, white)


def _padding_mask(scan: Any, stored: Array) -> Array:
    """Return which pixels only fill the rectangle. Source: DICOM PS3.3, C.7.5.1.1.2."""
    tag_values = (scan.get("PixelPaddingValue"), scan.get("PixelPaddingRangeLimit"))
    stated_limits = [value for value in tag_values if value is not None]
    limits = np.array(stated_limits, np.int64).astype(stored.dtype)  # writers confuse signed and unsigned values
    if not len(limits):
        return np.zeros(stored.shape, bool)
    return (limits.min() <= stored) & (stored <= limits.max())


def _to_8_bits(values: Array, window: Window) -> Array:
    """Map the window, by default the values' range, linearly to 0 to 255. Values outside it are clipped."""
    low, high = window or (float(values.min()), float(values.max()))
    brightness = ((values.astype(np.float32) - low) / (high - low or 1)).clip(0, 1)
    return np.rint(255 * brightness).astype(np.uint8)
