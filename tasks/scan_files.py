"""What `images` and `volumes` share: a site's cases, their problems, and the picture of some of them.

File names and DICOM tags identify patients. Errors therefore have only the broken rule, and `murmur client check`,
which sends nothing, names the files.
"""

from __future__ import annotations

import base64
import hashlib
import io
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
OF_WINDOWS = ("thumbs.db", "desktop.ini")
NAMED = 5  # files in one line of a check


class Unusable(Exception):
    """A file breaks a rule. The arguments are the rule and the remedy, without anything from the file."""


@dataclass(frozen=True, slots=True)
class Case:
    """One example. name: for the site's own eyes. files: the image, or one for each channel."""

    name: str
    files: tuple[Path, ...]
    label: Any = None
    split: str = ""
    person: str = ""


class Problems:
    """The names of the cases that break each rule, and notes on what a reader left out or assumed."""

    def __init__(self) -> None:
        self.names = defaultdict[tuple[str, str], list[str]](list)
        self.notes: list[str] = []
        self._splits: dict[tuple[str, bytes | str], Case] = {}

    @contextmanager
    def of(self, name: str) -> Generator[None]:
        """Note the rule that the block finds broken, and continue after it."""
        report_progress()
        try:
            yield
        except Unusable as error:
            self.names[error.args].append(name)

    def keep_apart(self, case: Case, values: Array) -> None:
        """Note if another split has the same person or the same values."""
        digest = hashlib.sha256(np.ascontiguousarray(values).data).digest()
        for what, key in (("image", digest), ("person", case.person)):
            if (first := self._splits.setdefault((what, key), case)).split != case.split:
                rule = f"the same {what} is in two splits", "remove one, or name the people with the option person"
                self.names[rule].append(f"{first.name} and {case.name}")

    def lines(self) -> Iterator[tuple[str, str]]:
        """Each rule with the cases' names, and its remedy. Only for the site."""
        for (rule, remedy), names in self.names.items():
            more = f" and {len(names) - NAMED} more" * (len(names) > NAMED)
            yield f"{rule}: {', '.join(names[:NAMED])}{more}", remedy

    def refuse(self, *, names: bool = False, but: str = "") -> None:
        """Raise OperatorError if there is a problem. names: for a command that sends nothing; but: what it has done."""
        if self.names and names:
            raise OperatorError("; ".join(f"{line} ({remedy})" for line, remedy in self.lines()) + (but and f". {but}"))
        if self.names:
            rules = "; ".join(rule for rule, _ in self.names)
            raise OperatorError(f"{rules}: murmur client check names the files at the site").without_data()


@contextmanager
def reading(remedy: str) -> Generator[None]:
    """Replace a library's errors and warnings, which quote paths and tags."""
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
    """All files below a folder, also through links, except hidden ones."""
    if not folder.is_dir():
        return []
    entries = sorted(path for path in folder.iterdir() if path.name[0] != "." and path.name.lower() not in OF_WINDOWS)
    return [file for path in entries for file in (files_in(path) if path.is_dir() else [path])]


def person_of(name: str, pattern: str) -> str:
    """The part of a name that the option `person` matches; without the option, the whole name."""
    if not (match := re.search(pattern or ".*", name)):
        raise Unusable("a name does not match the option person", "correct the name or the pattern")
    return match[match.lastindex or 0]


def split_of(person: str) -> str:
    """A fifth of the people are test data. New files don't move others to another split."""
    return "train" if int.from_bytes(hashlib.sha256(person.encode()).digest()) % 5 else "test"


def on_disk(arrays: Iterable[Array]) -> list[Array]:
    """The same arrays in a temporary file without a name, so that they need no memory and end with the process."""
    with tempfile.TemporaryFile() as file:
        places: list[tuple[Any, ...]] = []
        for array in arrays:
            places.append((array.shape, array.dtype, file.tell()))
            file.write(array.tobytes() + bytes(-array.nbytes % 8))
        file.flush()
        buffer = np.memmap(file, np.uint8, "r") if places else None
    return [np.ndarray(shape, dtype, buffer, offset) for shape, dtype, offset in places]


def sheet(tiles: Sequence[tuple[str, Image.Image]], columns: int) -> str:
    """Pictures of at most TILE pixels in a grid, each above its caption, as a PNG file in base64."""
    width = TILE + 8
    height = TILE + 28
    page = Image.new("RGB", (width * columns, height * max(1, -(-len(tiles) // columns))))
    for at, (caption, tile) in enumerate(tiles):
        x = at % columns * width + 4
        y = at // columns * height + 4
        page.paste(tile, (x + (TILE - tile.width) // 2, y + (TILE - tile.height) // 2))
        ImageDraw.Draw(page).text(
            (x, y + TILE + 3), caption if len(caption) < 33 else "…" + caption[-31:], font_size=12
        )
    page.save(png := io.BytesIO(), "PNG")
    return base64.b64encode(png.getvalue()).decode()
