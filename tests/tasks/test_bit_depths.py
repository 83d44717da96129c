"""Pictures keep their contrast at every bit depth, or the check says that they don't."""

import struct
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from murmur.tasks.imaging.image_files import is_faint
from murmur.tasks.imaging.pictures import Window, read_pictures

from .dicom_files import lookup_table
from .scans import dicom

STORED = np.arange(1024, dtype=np.uint16).reshape(32, 32)
BRIGHTNESS = STORED / 1023


def assert_shows(file: Path, brightness: np.ndarray, window: Window = None) -> None:
    pixels = np.asarray(read_pictures(file, window).images[0])
    np.testing.assert_allclose(pixels, np.broadcast_to(255 * np.atleast_3d(brightness), pixels.shape), atol=1)


def png(file: Path, channels: list[np.ndarray]) -> Path:
    """Write channels of 16 bits, which Pillow can't. Each row is stored as its difference from the one above."""

    def chunk(name: bytes, content: bytes) -> bytes:
        return struct.pack(">I", len(content)) + name + content + struct.pack(">I", zlib.crc32(name + content))

    color_type = {1: 0, 2: 4, 3: 2, 4: 6}[len(channels)]
    header = struct.pack(">IIBBBBB", 32, 32, 16, color_type, 0, 0, 0)
    rows = np.stack(channels, 2).astype(">u2").view(np.uint8).reshape(32, -1)
    differences = np.diff(rows, axis=0, prepend=np.uint8(0))
    pixels = zlib.compress(b"".join(b"\2" + row.tobytes() for row in differences))
    file.write_bytes(b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", pixels) + chunk(b"IEND", b""))
    return file


@pytest.mark.parametrize("sequence", ["VOILUTSequence", "ModalityLUTSequence"])
@pytest.mark.parametrize(
    ("declared", "used", "dtype"),
    [(16, 16, "<u2"), (16, 14, "<u2"), (12, 12, "<u2"), (12, 16, "<u2"), (9, 9, "<u2"), (8, 8, "<u2"), (8, 8, "u1")],
)
def test_a_lookup_table_of_any_depth_gives_the_whole_range(
    tmp_path: Path, sequence: str, declared: int, used: int, dtype: str
):
    entries = np.rint(BRIGHTNESS.ravel() ** 2 * (2**used - 1))
    tags: dict[str, Any] = {sequence: lookup_table(entries, declared, dtype)}
    assert_shows(dicom(tmp_path / "a.dcm", STORED, **tags), BRIGHTNESS**2)


def test_a_table_that_fits_its_declared_bits_is_not_stretched(tmp_path: Path):
    table = lookup_table(np.rint(BRIGHTNESS.ravel() * 0.8 * 65535))
    assert_shows(dicom(tmp_path / "a.dcm", STORED, VOILUTSequence=table), 0.8 * BRIGHTNESS)


@pytest.mark.parametrize(("declared", "used", "dtype"), [(8, 8, "u1"), (16, 8, "<u2"), (16, 14, "<u2")])
def test_a_long_palette_gives_its_colors(tmp_path: Path, declared: int, used: int, dtype: str):
    colors = {"Red": BRIGHTNESS, "Green": 1 - BRIGHTNESS, "Blue": BRIGHTNESS / 2}
    tags: dict[str, Any] = {}
    for name, brightness in colors.items():
        tags[f"{name}PaletteColorLookupTableDescriptor"] = [1024, 0, declared]
        tags[f"{name}PaletteColorLookupTableData"] = np.rint(brightness * (2**used - 1)).astype(dtype).tobytes()
    assert_shows(dicom(tmp_path / "a.dcm", STORED, "PALETTE COLOR", **tags), np.stack([*colors.values()], 2))


@pytest.mark.parametrize("has_alpha", [False, True])
@pytest.mark.parametrize("colors", [[STORED], [STORED, 1023 - STORED, STORED // 2]], ids=["gray", "RGB"])
def test_a_png_keeps_all_16_bits_of_each_channel(tmp_path: Path, colors: list[np.ndarray], has_alpha: bool):
    is_opaque = STORED % 3 > 0 if has_alpha else np.ones(STORED.shape, bool)
    file = png(tmp_path / "a.png", [*colors, 65535 * is_opaque] if has_alpha else colors)
    expected = np.stack(colors, 2) / 1023 * is_opaque[..., None]
    assert_shows(file, expected)
    assert_shows(file, expected / 2, (0, 2046))


@pytest.mark.parametrize("kind", ["MONOCHROME2", "RGB"])
def test_values_squeezed_into_a_quarter_of_the_range_are_reported_until_the_recipe_has_a_window(
    tmp_path: Path, kind: str
):
    stored = np.stack([16 * STORED] * 3, 2) if kind == "RGB" else 16 * STORED
    file = dicom(tmp_path / "a.dcm", stored, kind, WindowCenter=32768, WindowWidth=65536)
    assert is_faint(read_pictures(file))
    assert not is_faint(read_pictures(file, (0, 16383)))


def test_a_dark_picture_that_lost_nothing_is_not_reported(tmp_path: Path):
    file = dicom(tmp_path / "a.dcm", STORED // 20, WindowCenter=128, WindowWidth=256)
    assert not is_faint(read_pictures(file))


def test_a_drawing_in_black_and_white_is_not_faint(tmp_path):
    pixels = np.zeros((200, 200), np.uint8)
    pixels[100:] = 255
    pixels[100] = np.arange(200)  # an edge's shades
    Image.fromarray(pixels).save(tmp_path / "a.png")
    assert not is_faint(read_pictures(tmp_path / "a.png"))
