"""What `images` and `volumes` share: finding and opening a site's files, and the picture of some of them."""

import base64
import io
import math
import re
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from PIL import Image, ImageDraw

from murmur.protocol.errors import OperatorError

from ..options import missing_library
from ..reading.problems import Unusable
from .pictures import UnusableFile

NIFTI_SUFFIX = re.compile(r"\.nii(\.gz)?$", re.IGNORECASE)
VOLUME_SUFFIX = re.compile(r"\.(?:nii(?:\.gz)?|nrrd|nhdr|mha|mhd)$", re.IGNORECASE)  # what `volumes` reads
TILE = 192  # pixels of one picture in a preview
MAX_CAPTION = 28  # characters below it
WINDOWS_FILES = ("thumbs.db", "desktop.ini")  # Windows hides these, although their names begin with no dot


@contextmanager
def reading(remedy: str) -> Generator[None]:
    """Silence a library's warnings and turn its errors into `Unusable`, because both quote paths and tags."""
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except Unusable, OperatorError, MemoryError:
        raise
    except UnusableFile as error:
        raise Unusable(*error.args) from None
    except ModuleNotFoundError as error:
        raise missing_library(error) from None
    except IsADirectoryError:
        raise Unusable("a file is a folder", "convert a DICOM series with murmur images import") from None
    except FileNotFoundError:
        raise Unusable("a file does not exist", "correct its path, or the option folder") from None
    except Exception:
        raise Unusable("a file can't be read", remedy) from None


def files_in(folder: Path) -> list[Path]:
    """Return all files below a folder in sorted order, also through links, except hidden ones."""
    if not folder.is_dir():
        return []
    entries = sorted(path for path in folder.iterdir() if not _is_hidden(path))
    files = list[Path]()
    for path in entries:
        files += files_in(path) if path.is_dir() else [path]
    return files


def contact_sheet(tiles: Sequence[tuple[str, Image.Image]], columns: int) -> str:
    """Draw pictures of at most TILE pixels in a grid, each above its caption, and return a PNG file in base64."""
    cell_width = TILE + 8
    cell_height = TILE + 28
    rows = max(1, math.ceil(len(tiles) / columns))
    page = Image.new("RGB", (cell_width * columns, cell_height * rows))

    for index, (caption, tile) in enumerate(tiles):
        row, column = divmod(index, columns)
        left = column * cell_width + 4
        top = row * cell_height + 4
        page.paste(tile, (left + (TILE - tile.width) // 2, top + (TILE - tile.height) // 2))
        ImageDraw.Draw(page).text((left, top + TILE + 3), _shortened(caption), font_size=12)

    png = io.BytesIO()
    page.save(png, "PNG")
    return base64.b64encode(png.getvalue()).decode()


def _shortened(caption: str) -> str:
    """Return a caption without its middle if it is too long. A label is at its start, and a file's name at its end."""
    if len(caption) <= MAX_CAPTION:
        return caption
    end_length = MAX_CAPTION // 3
    return f"{caption[: MAX_CAPTION - end_length - 1]}…{caption[-end_length:]}"


def _is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name.lower() in WINDOWS_FILES
