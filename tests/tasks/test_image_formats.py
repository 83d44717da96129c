"""Every ordinary format gives the picture that a PNG file with the same values gives."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from murmur.tasks.imaging.image_files import MORE_CONTRAST, OTHER_WINDOW, contrast_remedy, read_image, read_image_file
from murmur.tasks.reading.problems import Unusable

GRAY = np.arange(0, 256, 4, dtype=np.uint8).reshape(4, 16)
DEEP = GRAY.astype(np.uint16) * 16  # 12 bits
WINDOW = (0, 255 * 16)  # turns DEEP into GRAY


def gray(file: Path, window: tuple[int, int] | None = None) -> list[list[int]]:
    return np.asarray(read_image(file, window))[..., 0].tolist()


@pytest.mark.parametrize("suffix", ["pgm", "ppm", "gif", "webp", "jp2", "j2k", "pcx", "tga"])
def test_8_bits_keep_their_values(tmp_path: Path, suffix: str):
    image = Image.fromarray(GRAY).convert("L" if suffix == "pgm" else "RGB")
    image.save(tmp_path / f"a.{suffix}", lossless=True)
    assert gray(tmp_path / f"a.{suffix}") == GRAY.tolist()


def test_a_bitmap_is_black_and_white(tmp_path: Path):
    (tmp_path / "a.pbm").write_text("P1 2 1 1 0")
    assert gray(tmp_path / "a.pbm") == [[0, 255]]


@pytest.mark.parametrize("highest", [4095, 65535])
@pytest.mark.parametrize("kind", ["P2", "P3", "P5", "P6"])
def test_a_window_applies_to_the_stored_values_of_pgm_and_ppm(tmp_path: Path, kind: str, highest: int):
    values = DEEP.repeat(3) if kind in ("P3", "P6") else DEEP.ravel()
    content = values.astype(">u2").tobytes() if kind in ("P5", "P6") else " ".join(map(str, values)).encode()
    (tmp_path / "a.pnm").write_bytes(f"{kind}\n16 4\n{highest}\n".encode() + content)
    assert gray(tmp_path / "a.pnm", WINDOW) == GRAY.tolist()


@pytest.mark.parametrize("container", [0, 1])
@pytest.mark.parametrize(("bits", "lowest"), [(12, 0), (16, 0), (12, -2048)])
def test_a_window_applies_to_the_stored_values_of_jpeg_2000(tmp_path: Path, bits: int, lowest: int, container: int):
    openjpeg = pytest.importorskip("openjpeg")
    values = np.tile(DEEP.astype(np.int16) + lowest if lowest else DEEP, (8, 2))
    (tmp_path / "a.jp2").write_bytes(openjpeg.encode(values, bits_stored=bits, codec_format=container))
    assert gray(tmp_path / "a.jp2", (lowest, lowest + WINDOW[1])) == np.tile(GRAY, (8, 2)).tolist()


@pytest.mark.parametrize("suffix", ["gif", "webp"])
def test_an_animation_is_refused(tmp_path: Path, suffix: str):
    Image.fromarray(GRAY).save(tmp_path / f"a.{suffix}", save_all=True, append_images=[Image.fromarray(~GRAY)])
    with pytest.raises(Unusable, match="several frames"):
        read_image(tmp_path / f"a.{suffix}")


def test_postscript_is_not_opened(tmp_path: Path):
    Image.fromarray(GRAY).save(tmp_path / "a.png", "EPS")
    with pytest.raises(Unusable, match="can't be read"):
        read_image(tmp_path / "a.png")


def test_a_window_is_only_recommended_where_it_applies(tmp_path: Path):
    for values, remedy in ((GRAY, MORE_CONTRAST), (DEEP, OTHER_WINDOW)):
        Image.fromarray(values).save(tmp_path / "a.png")
        assert contrast_remedy(read_image_file(tmp_path / "a.png", None)) == remedy
