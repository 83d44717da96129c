"""What `images` and `volumes` share: a site's cases, their problems, and the picture of some of them.

File names and DICOM tags identify patients. Errors therefore have only the broken rule, and `murmur client check`,
which sends nothing, names the files.
"""

from __future__ import annotations

import base64
import hashlib
import io
import math
import re
import tempfile
import warnings
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageDraw

from murmur import report_progress
from murmur.protocol.errors import OperatorError

Array = np.ndarray[Any, Any]
TILE = 192  # pixels of one picture in a preview
WINDOWS_FILES = ("thumbs.db", "desktop.ini")  # Windows hides these, although their names begin with no dot
MAX_NAMES = 5  # files in one line of a check


class Unusable(Exception):
    """A file breaks a rule. The arguments are the rule and the remedy, without anything from the file."""


@dataclass(frozen=True, slots=True)
class Case:
    """One example of a site.

    Attributes:
        name: Its name in messages, which must stay at the site.
        files: The image, or one file for each channel.
        label: The name of its class, or the path of its mask.
        split: "train", "test" or "validation".
        person: Who it shows.
    """

    name: str
    files: tuple[Path, ...]
    label: Any = None
    split: str = ""
    person: str = ""


class Problems:
    """What is wrong with a site's cases.

    Attributes:
        names: For each broken rule and its remedy, the names of the cases that break it.
        notes: What a reader left out or assumed.
    """

    def __init__(self) -> None:
        self.names = defaultdict[tuple[str, str], list[str]](list)
        self.notes: list[str] = []
        self._first_cases: dict[tuple[str, bytes | str], Case] = {}  # the first case of each image and each person

    @contextmanager
    def catching(self, name: str) -> Generator[None]:
        """Record an `Unusable` that the block raises as a problem of the case `name`, and continue after the block."""
        report_progress()
        try:
            yield
        except Unusable as error:
            self.names[error.args].append(name)

    def check_split_overlap(self, case: Case, values: Array) -> None:
        """Record a problem if an earlier case of another split has the same person or the same pixel values."""
        digest = hashlib.sha256(np.ascontiguousarray(values).data).digest()
        for kind, key in (("image", digest), ("person", case.person)):
            first_case = self._first_cases.setdefault((kind, key), case)
            if first_case.split != case.split:
                rule = f"the same {kind} is in two splits"
                remedy = "remove one, or name the people with the option person"
                self.names[rule, remedy].append(f"{first_case.name} and {case.name}")

    def lines(self) -> Iterator[tuple[str, str]]:
        """Yield each broken rule with the names of its cases, and its remedy. The names must stay at the site."""
        for (rule, remedy), names in self.names.items():
            line = f"{rule}: {', '.join(names[:MAX_NAMES])}"
            if len(names) > MAX_NAMES:
                line += f" and {len(names) - MAX_NAMES} more"
            yield line, remedy

    def raise_if_any(self, *, with_names: bool = False, work_done: str = "") -> None:
        """Raise OperatorError if any rule was broken.

        Args:
            with_names: Name the cases. This is only for a command that sends nothing.
            work_done: What that command has done nevertheless, for the end of the message.
        """
        if not self.names:
            return
        if not with_names:
            rules = "; ".join(rule for rule, _ in self.names)
            raise OperatorError(f"{rules}: murmur client check names the files at the site").without_data()

        message = "; ".join(f"{line} ({remedy})" for line, remedy in self.lines())
        if work_done:
            message += f". {work_done}"
        raise OperatorError(message)


@contextmanager
def reading(remedy: str) -> Generator[None]:
    """Silence a library's warnings and turn its errors into `Unusable`, because both quote paths and tags."""
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except (Unusable, OperatorError, MemoryError):
        raise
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


def person_of(name: str, pattern: str) -> str:
    """Return the part of a name that the option `person` matches, or its last group. Without a pattern, the name."""
    match = re.search(pattern or ".*", name)
    if not match:
        raise Unusable("a name does not match the option person", "correct the name or the pattern")
    return match[match.lastindex or 0]


def split_of(person: str) -> str:
    """Return "test" for a fifth of the people, by a hash, so that new files don't move others. Otherwise "train"."""
    person_hash = int.from_bytes(hashlib.sha256(person.encode()).digest())
    return "test" if person_hash % 5 == 0 else "train"


def store_on_disk(arrays: Iterable[Array]) -> list[Array]:
    """Return read-only copies of the arrays that need no memory, because they are mapped from a temporary file.

    The file has no name, so it ends with the process.
    """
    with tempfile.TemporaryFile() as file:
        layouts: list[tuple[Any, ...]] = []
        for array in arrays:
            layouts.append((array.shape, array.dtype, file.tell()))
            padding = bytes(-array.nbytes % 8)  # the next array begins at a multiple of 8 bytes
            file.write(array.tobytes() + padding)
        file.flush()
        buffer = np.memmap(file, np.uint8, "r") if layouts else None
    return [np.ndarray(shape, dtype, buffer, offset) for shape, dtype, offset in layouts]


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
        if len(caption) > 32:
            caption = "…" + caption[-31:]
        ImageDraw.Draw(page).text((left, top + TILE + 3), caption, font_size=12)

    png = io.BytesIO()
    page.save(png, "PNG")
    return base64.b64encode(png.getvalue()).decode()


def _is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name.lower() in WINDOWS_FILES
