"""Classifies PNG, JPEG and 2D DICOM files with a pretrained model. See docs/images.md.

B = examples, H, W = pixels
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from PIL import Image
from pydantic import Field, field_validator
from torch import Tensor, nn

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.tables.read import read_table

from .image_files import read_image
from .pretrained import Classifier
from .scan_files import (
    TILE,
    Array,
    Case,
    Problems,
    Unusable,
    contact_sheet,
    files_in,
    person_of,
    split_of,
    store_on_disk,
)

SPLITS = {"train": "train", "test": "test", "validation": "validation", "valid": "validation", "val": "validation"}
COLUMNS = ("file", "label", "person", "split")
RESAMPLE = Image.Resampling.BICUBIC
PREVIEW_PER_CLASS = 6  # images of each class in the picture of a check
MAX_PREVIEW = 60  # images in that picture


class _SiteImages(NamedTuple):
    """A site's usable cases, the pixels of each, and the problems of the other cases."""

    cases: list[Case]
    pixels: list[Array]
    problems: Problems


class Images(Classifier):
    """A task that classifies a site's images.

    Attributes:
        folder: A folder with a subfolder for each class. With `table`, the folder at which the table's paths start.
        table: A table with the columns file and label, instead of subfolders.
        person: A regular expression for the part of a path that identifies the person.
        size: The pixels of each side, to which images are resized.
        window: The values that become black and white. See `read_image`.
    """

    shared_options: ClassVar[tuple[str, ...]] = (*Classifier.shared_options, "size", "window")
    auto_class: ClassVar[str] = "AutoModelForImageClassification"

    folder: str = ""
    table: str = ""
    person: str = ""
    size: int = Field(default=224, ge=8)
    window: tuple[float, float] | None = None

    @field_validator("window")
    @classmethod
    def _check_window_order(cls, window: tuple[float, float] | None) -> tuple[float, float] | None:
        if window and window[0] >= window[1]:
            raise ValueError("the lowest and the highest value are needed, in this order")
        return window

    def examples(self, split: str) -> tuple[list[Array], list[int]]:
        cases, pixels, problems = self._site
        problems.raise_if_any()
        return [pixels[index] for index, case in enumerate(cases) if case.split == split], self.labels(split)

    def labels(self, split: str) -> list[int]:
        return [self.class_number(case.label) for case in self._site.cases if case.split == split]

    def groups(self, split: str) -> list[str]:
        return [case.person for case in self._site.cases if case.split == split]

    def batch(self, items: list[Any]) -> dict[str, Tensor]:
        mean = torch.tensor(self._processor["image_mean"])
        std = torch.tensor(self._processor["image_std"])
        pixels_BHW3 = (torch.from_numpy(np.stack(items)) / 255 - mean) / std
        return {"pixel_values": pixels_BHW3.permute(0, 3, 1, 2).contiguous()}

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`: unusable files, notes on the table, and the size of each class."""
        cases, pixels, problems = self._site
        for line, remedy in problems.lines():
            yield CheckResult("files", "red", line, remedy)
        for note in problems.notes:
            yield CheckResult("table", "yellow", note, "correct the file if that is wrong")

        picture = self._preview(cases, pixels)
        if cases:
            counts = Counter(case.label for case in cases)
            class_sizes = ", ".join(f"{name} {counts[name]:,}" for name in self.classes)
            person_count = len({case.person for case in cases})
            people = f"{person_count:,} people" if person_count < len(cases) else "each image counts as another person"
            yield CheckResult("classes", "green", f"{class_sizes}; {people}", picture=picture)

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write each image's likeliest class and the probabilities to the table `out`, and return a summary.

        `source` is a folder, one image, or a table with a column `file`. Nothing is written if an image is unusable.
        """
        named_files = _files_to_predict(source)
        if not named_files:
            raise OperatorError(f"{source} has no images")
        problems = Problems()

        def read_images() -> Iterator[Array]:
            for name, file in named_files:
                # `catching` records an unusable file under this name, and the loop continues.
                with problems.catching(name):
                    yield self._read_pixels(file)

        pixels = store_on_disk(read_images())
        problems.raise_if_any(with_names=True)

        file_column = [("file",), *((name,) for name, _ in named_files)]
        self.write_predictions(model, pixels, file_column, out)
        return f"{out} has predictions for {len(named_files):,} images"

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        usage = super().save_pretrained(model, folder, merged)
        (folder / "preprocessor_config.json").write_text(json.dumps(self._processor, indent=2) + "\n")
        return usage

    def for_onnx(self, model: nn.Module) -> tuple[nn.Module, dict[str, Tensor]]:
        return self.whole(model), {"pixel_values": torch.randn(2, 3, self.size, self.size)}

    @cached_property
    def _processor(self) -> dict[str, Any]:
        """The preprocessing in transformers' terms: the whole image, without a crop, and the base's normalization."""
        try:
            base_config = json.loads((self.base_folder / "preprocessor_config.json").read_text())
            normalization = {"image_mean": base_config["image_mean"], "image_std": base_config["image_std"]}
        except (FileNotFoundError, KeyError):
            raise OperatorError(f"{self.base} has no image_mean and image_std in preprocessor_config.json") from None
        resizing = {
            "size": {"height": self.size, "width": self.size},
            "resample": int(RESAMPLE),
            "do_convert_rgb": True,
        }
        return {"image_processor_type": "ViTImageProcessor"} | resizing | normalization

    def _read_pixels(self, file: Path) -> Array:
        return np.asarray(read_image(file, self.window).resize((self.size, self.size), RESAMPLE))

    def _preview(self, cases: list[Case], pixels: list[Array]) -> str:
        """Return a picture of a few evenly spaced images of each class, as a PNG file in base64."""
        chosen = list[int]()
        for name in self.classes:
            indices = [index for index, case in enumerate(cases) if case.label == name]
            step = max(1, math.ceil(len(indices) / PREVIEW_PER_CLASS))
            chosen += indices[::step]

        tiles = list[tuple[str, Image.Image]]()
        for index in chosen[:MAX_PREVIEW]:
            caption = f"{cases[index].label}: {cases[index].files[0].name}"
            tiles.append((caption, Image.fromarray(pixels[index]).resize((TILE, TILE), Image.Resampling.NEAREST)))
        return contact_sheet(tiles, PREVIEW_PER_CLASS)

    @cached_property
    def _site(self) -> _SiteImages:
        """The site's images, read once and kept on disk. Unusable ones are recorded as problems, not raised."""
        if not self.classes:
            raise OperatorError("this task needs a recipe with classes in its [model] table").without_data()
        problems = Problems()
        cases = list[Case]()

        def read_images() -> Iterator[Array]:
            rows = self._table_rows(problems) if self.table else self._folder_rows()
            for name, file, row in rows:
                # `spelled` gives the recipe's spelling of a class that differs only in letter case.
                label = self.spelled(row["label"])
                name_in_problems = name if label in self.classes else f"{name} ({label!r})"
                with problems.catching(name_in_problems):
                    case = self._make_case(name, file, label, row)
                    pixels = self._read_pixels(file)
                    # This records a problem if another split has the same person or pixels. The case is kept.
                    problems.check_split_overlap(case, pixels)
                    cases.append(case)
                    yield pixels

        stored_pixels = store_on_disk(read_images())  # this also fills `cases` and `problems`
        return _SiteImages(cases, stored_pixels, problems)

    def _make_case(self, name: str, file: Path, label: str, row: dict[str, str]) -> Case:
        """Return the case of one image. Its person and split come from `row`, or else from its name.

        Raises Unusable if the class, the split or the person is not valid.
        """
        if label not in self.classes:
            raise Unusable("a class is not in the recipe's [model]", f"use {', '.join(self.classes)}")
        if "split" in row and row["split"].lower() not in SPLITS:
            raise Unusable("a split is not train, test or validation", "correct the column split")
        if row.get("person") == "":
            raise Unusable("a row has no person", "fill in the column person")

        person = row.get("person") or person_of(name, self.person)
        split = SPLITS[row["split"].lower()] if "split" in row else split_of(person)
        return Case(name, (file,), label, split, person)

    def _folder_rows(self) -> Iterator[tuple[str, Path, dict[str, str]]]:
        """Yield each file's name, its path, and what its folders say, as in LABEL/file or SPLIT/LABEL/file."""
        folder = Path(self.folder).expanduser()
        if not self.folder or not folder.is_dir():
            raise OperatorError("set the task's option folder to a folder that exists, or set table").without_data()

        for file in files_in(folder):
            parts = file.relative_to(folder).parts
            starts_with_split = parts[0].lower() in SPLITS and self.spelled(parts[0]) not in self.classes
            keys = ("split", "label") if starts_with_split else ("label",)
            row = {"label": ""} | dict(zip(keys, parts[:-1], strict=False))
            yield "/".join(parts), file, row

    def _table_rows(self, problems: Problems) -> Iterator[tuple[str, Path, dict[str, str]]]:
        """Yield each file's name, its path, and its row of the table by lowercase column names.

        An unreadable table and notes on the table are added to `problems`.
        """
        path = Path(self.table).expanduser()
        try:
            # The two columns are required, and `whole` returns all others too.
            table = read_table(path, ["file", "label"], whole=True)
        except (OperatorError, OSError) as error:  # it may quote the table, so it stays at the site like a file name
            # The key is the broken rule and its remedy. The error takes the place of a file's name.
            problems.names["the table can't be read", "it needs the columns file and label"].append(str(error))
            return
        problems.notes += (f"{path.name}: {note}" for note in table.notes)

        # An unused column may be the person under another name.
        names = [name.lower() for name in table.columns]
        unused = [name for name in names if name not in COLUMNS]
        if unused and "person" not in names and not self.person:
            problems.notes.append(f"{path.name}: no column is named person, and {', '.join(unused)} is not used")

        folder = Path(self.folder or path.parent).expanduser()
        for cells in zip(*table.columns.values(), strict=True):
            row = dict(zip(names, map(str.strip, cells), strict=True))
            yield row["file"], _resolve_file(folder, row["file"]), row


def _files_to_predict(source: Path) -> list[tuple[str, Path]]:
    """Return the name and the path of each image in a folder, of one image, or of those in a table's column `file`."""
    if source.is_dir():
        return [(file.relative_to(source).as_posix(), file) for file in files_in(source)]
    if source.suffix.lower() in (".png", ".jpg", ".jpeg", ".dcm"):
        return [(source.name, source)]
    names = read_table(source, ["file"]).columns["file"]
    return [(name, _resolve_file(source.parent, name)) for name in names]


def _resolve_file(folder: Path, name: str) -> Path:
    """Return the path of a file that a table names. The table may have been written on Windows."""
    return folder / name.strip().replace("\\", "/")
