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
    """An upright 8-bit RGB image. Raises Unusable.

    window: the values that become black and white, for DICOM and for more than 8 bits. By default a DICOM file's own
    window, or else the image's lowest and highest value.
    """
    with reading("export it again as PNG, JPEG or DICOM, or remove it"), file.open("rb") as stream:
        if stream.read(132)[128:] == b"DICM" or file.suffix.lower() == ".dcm":
            return _dicom(file, window).convert("RGB")
        image = Image.open(stream, formats=("PNG", "JPEG"))
        if image.format == "PNG" and getattr(image, "n_frames", 1) > 1:
            raise Unusable("a file has several frames", "export one")
        image = ImageOps.exif_transpose(image)
        if image.mode.startswith("I"):  # `convert` would make all values above 255 white
            return Image.fromarray(_gray(np.asarray(image), window)).convert("RGB")
        return Image.alpha_composite(Image.new("RGBA", image.size, "black"), image.convert("RGBA")).convert("RGB")


def _dicom(file: Path, window: Window) -> Image.Image:
    scan = library("pydicom").dcmread(file)
    pixels = library("pydicom.pixels")
    if int(scan.get("NumberOfFrames") or 1) > 1:
        raise Unusable("a file has several frames", "export one, or convert it with dcm2niix for the task volumes")
    try:
        stored, kind = scan.pixel_array, scan.PhotometricInterpretation
    except RuntimeError:  # no decoder for its compression is installed, or all have failed
        remedy = "pip install python-gdcm; for JPEG with 12 bits, pylibjpeg and pylibjpeg-libjpeg"
        raise Unusable("a compressed DICOM file needs another decoder, or is damaged", remedy) from None
    if kind == "PALETTE COLOR":
        colors = pixels.apply_color_lut(stored, scan)[..., :3]
        return Image.fromarray(_gray(colors, (0, 255 if colors.max() < 256 else 65535)))
    if not kind.startswith("MONOCHROME"):  # pydicom has converted YBR to RGB
        return Image.fromarray(_gray(stored, (0, 2**scan.BitsStored - 1)))
    for groups in (*scan.get("SharedFunctionalGroupsSequence", ()), *scan.get("PerFrameFunctionalGroupsSequence", ())):
        for item in (*groups.get("PixelValueTransformationSequence", ()), *groups.get("FrameVOILUTSequence", ())):
            scan.update(item)  # enhanced files have their rescaling and window here
    values = pixels.apply_modality_lut(stored, scan)
    padding = _padding(scan, stored)
    if not window and scan.get("VOILUTSequence"):
        values = pixels.apply_voi(np.rint(values).astype(np.int64), scan)
        window = 0, 2 ** scan.VOILUTSequence[0].LUTDescriptor[2] - 1
    elif not window and scan.get("WindowCenter") is not None and scan.get("WindowWidth") is not None:
        center, width = (float(np.ravel(value)[0]) for value in (scan.WindowCenter, scan.WindowWidth))
        function = scan.get("VOILUTFunction") or "LINEAR"  # DICOM PS3.3, C.11.2.1.2 and C.11.2.1.3
        window = center - width / 2, center + width / 2 - (function == "LINEAR")
        if function == "SIGMOID":
            values = np.tanh(2 * (values - center) / width)
            window = (-1, 1)
    shown = values if padding.all() else values[~padding]
    gray = _gray(values, window or (float(shown.min()), float(shown.max())))
    inverted = kind == "MONOCHROME1" or scan.get("PresentationLUTShape") == "INVERSE"
    return Image.fromarray((255 - gray if inverted else gray) * ~padding)


def _padding(scan: Any, stored: Array) -> Array:
    """The pixels that only fill the rectangle. DICOM PS3.3, C.7.5.1.1.2."""
    ends = [value for name in ("PixelPaddingValue", "PixelPaddingRangeLimit") if (value := scan.get(name)) is not None]
    ends = np.array(ends, np.int64).astype(stored.dtype)  # writers confuse signed and unsigned values
    return (ends.min() <= stored) & (stored <= ends.max()) if len(ends) else np.zeros(stored.shape, bool)


def _gray(values: Array, window: Window) -> Array:
    low, high = window or (float(values.min()), float(values.max()))
    return np.rint(255 * ((values.astype(np.float32) - low) / (high - low or 1)).clip(0, 1)).astype(np.uint8)
