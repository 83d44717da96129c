"""Finds the files that a table names, also if it omits their suffix or folder, as published data sets often do."""

import filecmp
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path

from .problems import Problems, Unusable
from .splits import closest_split

# Formats that can't be read count too. Otherwise the mask 7.png would be taken for the image 7.tif.
IMAGE_SUFFIX = re.compile(
    r"\.(png|jpe?g|bmp|dcm|dicom|nii|nii\.gz|tiff?|gif|webp|p[bgnp]m|jp2|j2k|avif|pcx|qoi|tga|heic|svs|mh[ad]|nrrd)$",
    re.IGNORECASE,
)
NUMBERED = re.compile(r"\D*0*(\d+)")  # a file's name without its suffix, such as 007 or image_007
SEVERAL_FILES = (
    "several files have a row's name",
    "add its folder and suffix, or set the option folder, and test_folder for the files of test_file",
)


class FileNames:
    """The files below one folder, by the names that a table may have for them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._companions: dict[tuple[Path, Path], bool] = {}

    def find(self, name: str, split: str, problems: Problems) -> Path:
        """Return the file with this path from the folder, or else the only one whose path ends like it.

        The name may have been written on Windows, and may begin above the folder. A number also stands for a name with
        zeros or a word before it. If no file has the name, the path from the folder is returned, and reading will fail.

        Args:
            name: The table's cell.
            split: The row's split, if it is known. Of several files, the one in a folder of that split is chosen.
            problems: Gets what was assumed.

        Raises:
            Unusable: Several files have the name.
        """
        path = name.replace("\\", "/")
        file = self._folder / path
        if os.path.exists(file):  # unlike `Path.exists`, it accepts any text
            return file

        ending = next((ending for ending in self._endings_to_try(path.casefold()) if ending in self._by_ending), None)
        if ending is None:
            return file
        matching_file = self._choose(self._by_ending[ending], split, problems)
        if self._is_companion(matching_file.parent, file.parent):
            return file

        if path.isdecimal() and IMAGE_SUFFIX.sub("", matching_file.name) != path:
            problems.assume("a number in the table stands for the file with that number, as 7 does for scan_007.png")
        return matching_file

    def _choose(self, files: list[Path], split: str, problems: Problems) -> Path:
        if len(files) > 1 and split:
            in_split = [file for file in files if closest_split(file.relative_to(self._folder).parent.parts) == split]
            if in_split and len(in_split) < len(files):
                problems.assume("where files have the same name, a row gets the one in the folder of its split")
                files = in_split

        first, *others = files
        if not all(have_same_content(first, other) for other in others):  # archives often hold a folder twice
            raise Unusable(*SEVERAL_FILES)
        return first

    def _is_companion(self, folder: Path, named_folder: Path) -> bool:
        """Return whether a folder repeats names of the one that the table names, as masks and thumbnails do."""
        if (folder, named_folder) not in self._companions:
            has_same_names = not _image_names_in(folder).isdisjoint(_image_names_in(named_folder))
            self._companions[folder, named_folder] = has_same_names and folder != named_folder
        return self._companions[folder, named_folder]

    def _endings_to_try(self, path: str) -> Iterator[str]:
        if path.isdecimal():  # first, so that 7.png is not chosen over image_7.png
            yield _number_key(path)
        yield path.removeprefix("./")
        _, folder_name, below_folder = f"/{path}".rpartition(f"/{self._folder_name}/")
        if folder_name:
            yield below_folder

    @cached_property
    def _folder_name(self) -> str:
        return self._folder.absolute().name.casefold()

    @cached_property
    def _by_ending(self) -> dict[str, list[Path]]:
        """The files by the ends of their paths, with and without their suffix."""
        files = defaultdict[str, list[Path]](list)
        for file in all_files(self._folder):
            parts = file.relative_to(self._folder).as_posix().casefold().split("/")
            for spelling in _spellings(parts):
                files[spelling].append(file)
        return dict(files)


def have_same_content(first: Path, second: Path) -> bool:
    try:
        return filecmp.cmp(first, second, shallow=False)
    except OSError:  # reading it will say what is wrong
        return False


def _spellings(parts: list[str]) -> set[str]:
    """Return the names that a table may have for the file with this path."""
    endings = ["/".join(parts[start:]) for start in range(len(parts))]
    spellings = {*endings, *(IMAGE_SUFFIX.sub("", ending) for ending in endings)}

    stem, is_image = IMAGE_SUFFIX.subn("", parts[-1])
    if is_image and (numbered := NUMBERED.fullmatch(stem)):
        spellings.add(_number_key(numbered[1]))
    return spellings


def _number_key(digits: str) -> str:
    return f"\0{digits.lstrip('0')}"  # no path has this character


def _image_names_in(folder: Path) -> set[str]:
    names = os.listdir(folder) if os.path.isdir(folder) else []
    return {name for name in names if IMAGE_SUFFIX.search(name)}


def all_files(folder: Path) -> Iterator[Path]:
    """Yield the files below a folder, apart from hidden and unreadable folders. A linked folder is entered once."""
    visited = set[str]()
    for parent, subfolders, names in os.walk(folder, followlinks=True):
        real_parent = os.path.realpath(parent)
        if real_parent in visited:
            subfolders.clear()
            continue
        visited.add(real_parent)

        subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))
        yield from (Path(parent, name) for name in names)


def is_ignored(path: Path, ignore: Sequence[str]) -> bool:
    """Return whether the option `ignore` lists this relative path, its file's name, or one of its folders."""
    names = {name.casefold() for name in (*path.parts, path.as_posix())}
    return not names.isdisjoint(map(str.casefold, ignore))
