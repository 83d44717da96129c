"""The series of a PACS export, whatever its folders and file names are."""

import filecmp
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ..imaging.scan_files import files_in, reading
from ..reading.problems import Unusable
from .headers import EXPORT_AGAIN, SLICE_MODALITIES, Header, Plane, read_dataset, read_header
from .report import Entry, Outcome, Report

Progress = Callable[[str], None]  # receives the current step in words

_ARCHIVES = (".7z", ".bz2", ".gz", ".iso", ".rar", ".tar", ".tgz", ".xz", ".zip")


@dataclass(frozen=True, slots=True, eq=False)
class Series:
    """The images with one SeriesInstanceUID, and the path of the first within the export."""

    headers: tuple[Header, ...]
    location: Path

    @property
    def first(self) -> Header:
        return self.headers[0]

    @property
    def identifiers(self) -> dict[str, str]:
        return self.first.identifiers

    @property
    def planes(self) -> list[Plane]:
        """The place of each frame of each file, in their order."""
        return [plane for header in self.headers for plane in header.planes]

    @property
    def is_2d(self) -> bool:
        """Whether its files are separate pictures, such as radiographs, rather than parts of a scan."""
        if any(header.frames > 1 or "MOSAIC" in header.image_type for header in self.headers):
            return False
        is_stack = self.first.modality in SLICE_MODALITIES or all(header.planes for header in self.headers)
        return len(self.headers) == 1 or not is_stack

    def entry(self, outcome: Outcome, cause: str, remedy: str = "", file: str = "") -> Entry:
        """Return a line of the report about this series."""
        return Entry(
            outcome=outcome,
            kind="series",
            name=f'"{self.first.description}" at {self.location}',
            cause=cause,
            remedy=remedy,
            series_uid=self.identifiers["SeriesInstanceUID"],
            file=file,
        )


def find_series(export: Path, report: Report, progress: Progress) -> list[Series]:
    """Return the series of images below a folder, and add every other file to the report."""
    headers = _read_headers(export, report, progress)
    studies_with_originals = {header.identifiers["StudyInstanceUID"] for header in headers if not header.is_capture}

    headers_by_series = defaultdict[str, list[Header]](list)
    equal_headers = defaultdict[Header, list[Header]](list)
    for header in headers:
        name = str(header.path.relative_to(export))
        is_in_original_study = header.identifiers["StudyInstanceUID"] in studies_with_originals
        if header.is_capture and not header.planes and is_in_original_study:
            report.add(Outcome.SKIPPED, "file", name, "a screenshot or scanned page in a study with original images")
        elif not header.identifiers["SeriesInstanceUID"]:
            report.add(Outcome.REFUSED, "file", name, "an image has no SeriesInstanceUID", EXPORT_AGAIN)
        elif any(_have_same_pixels(header.path, other.path) for other in equal_headers[header]):
            report.add(Outcome.SKIPPED, "file", name, "a copy of another file's image")
        else:
            equal_headers[header].append(header)
            headers_by_series[header.identifiers["SeriesInstanceUID"]].append(header)

    return [Series(tuple(files), files[0].path.relative_to(export)) for files in headers_by_series.values()]


def select_series(all_series: list[Series], patterns: Sequence[str], report: Report) -> list[Series]:
    """Return the series whose description equals a pattern, in any letter case. `*` stands for any text.

    Without patterns, all are returned. The others are added to the report.
    """
    if not patterns:
        return all_series

    selected: set[Series] = set()
    for pattern in patterns:
        expression = re.compile(".*".join(map(re.escape, pattern.split("*"))), re.IGNORECASE)
        matches = [series for series in all_series if expression.fullmatch(series.first.description)]
        if not matches:
            report.notes.append(f'no series has the description "{pattern}"; * stands for any text')
        selected.update(matches)

    for series in all_series:
        if series not in selected:
            report.entries.append(series.entry(Outcome.SKIPPED, "not selected by --series"))
    return [series for series in all_series if series in selected]


def _read_headers(export: Path, report: Report, progress: Progress) -> list[Header]:
    """Return the headers of the files that can be cases, and add the other files to the report."""
    paths = files_in(export)
    headers: list[Header] = []
    for number, path in enumerate(paths, 1):
        progress(f"Reading file {number:,} of {len(paths):,}")
        name = str(path.relative_to(export))
        try:
            header = read_header(path)
        except Unusable as error:
            report.add(Outcome.REFUSED, "file", name, *error.args)
            continue

        if header is None and path.suffix.lower() in _ARCHIVES:
            report.add(Outcome.REFUSED, "file", name, "an archive, which may contain images", "unpack it")
        elif header is None:
            report.add(Outcome.SKIPPED, "file", name, "not DICOM")
        elif header.reason_to_skip:
            report.add(Outcome.SKIPPED, "file", name, header.reason_to_skip)
        else:
            headers.append(header)
    return headers


def _have_same_pixels(path: Path, other_path: Path) -> bool:
    """Compare two files with equal headers. Some anonymizers give different images the same SOPInstanceUID."""
    if filecmp.cmp(path, other_path, shallow=False):
        return True
    try:
        with reading(EXPORT_AGAIN):
            return np.array_equal(read_dataset(path).pixel_array, read_dataset(other_path).pixel_array)
    except Unusable:  # both files stay in the series, whose conversion reports the problem
        return False
