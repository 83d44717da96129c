"""Classifies PNG, JPEG and 2D DICOM files with a pretrained model. See docs/images.md.

B = examples, H, W = pixels
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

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
from .scan_files import TILE, Array, Case, Problems, Unusable, files_in, on_disk, person_of, sheet, split_of

SPLITS = {"train": "train", "test": "test", "validation": "validation", "valid": "validation", "val": "validation"}
COLUMNS = ("file", "label", "person", "split")
RESAMPLE = Image.Resampling.BICUBIC
SHOWN = 6  # images of each class in the picture of a check


class Images(Classifier):
    """folder: with a folder for each class. table: instead, with the columns file and label.

    person: a pattern for the part of a path that is the person. size: pixels of each side. window: see `read_image`.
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
    def _rising(cls, window: tuple[float, float] | None) -> tuple[float, float] | None:
        if window and window[0] >= window[1]:
            raise ValueError("the lowest and the highest value are needed, in this order")
        return window

    def examples(self, split: str) -> tuple[list[Array], list[int]]:
        cases, pixels, problems = self._site
        problems.refuse()
        return [pixels[at] for at, case in enumerate(cases) if case.split == split], self.labels(split)

    def labels(self, split: str) -> list[int]:
        return [self.class_number(case.label) for case in self._site[0] if case.split == split]

    def groups(self, split: str) -> list[str]:
        return [case.person for case in self._site[0] if case.split == split]

    def batch(self, items: list[Any]) -> dict[str, Tensor]:
        mean, deviation = (torch.tensor(self._processor[key]) for key in ("image_mean", "image_std"))
        pixels_BHW3 = (torch.from_numpy(np.stack(items)) / 255 - mean) / deviation
        return {"pixel_values": pixels_BHW3.permute(0, 3, 1, 2).contiguous()}

    def findings(self, show: bool) -> Iterator[CheckResult]:
        cases, pixels, problems = self._site
        yield from (CheckResult("files", "red", *line) for line in problems.lines())
        yield from (
            CheckResult("table", "yellow", note, "correct the file if that is wrong") for note in problems.notes
        )
        counts = Counter(case.label for case in cases)
        shown = list[int]()
        for name in self.classes:
            rows = [at for at, case in enumerate(cases) if case.label == name]
            shown += rows[:: -(-len(rows) // SHOWN) or 1]
        tiles = [(f"{cases[at].label}: {cases[at].files[0].name}", Image.fromarray(pixels[at])) for at in shown[:60]]
        picture = sheet([(name, tile.resize((TILE, TILE), Image.Resampling.NEAREST)) for name, tile in tiles], SHOWN)
        if cases:
            classes = ", ".join(f"{c} {counts[c]:,}" for c in self.classes)
            people = {case.person for case in cases}
            each = f"{len(people):,} people" if len(people) < len(cases) else "each image counts as another person"
            yield CheckResult("classes", "green", f"{classes}; {each}", picture=picture)

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write each file's likeliest class and the probabilities. source: a folder, or a table with a column file."""
        if source.is_dir():
            files = [(file.relative_to(source).as_posix(), file) for file in files_in(source)]
        elif source.suffix.lower() in (".png", ".jpg", ".jpeg", ".dcm"):
            files = [(source.name, source)]
        else:
            files = [(name, _named(source.parent, name)) for name in read_table(source, ["file"]).columns["file"]]
        if not files:
            raise OperatorError(f"{source} has no images")
        problems = Problems()

        def images() -> Iterator[Array]:
            for name, file in files:
                with problems.of(name):
                    yield self._pixels(file)

        pixels = on_disk(images())
        problems.refuse(names=True)
        self.write_predictions(model, pixels, [("file",), *((name,) for name, _ in files)], out)
        return f"{out} has predictions for {len(files):,} images"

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
            own = json.loads((self.base_folder / "preprocessor_config.json").read_text())
            normalization = {"image_mean": own["image_mean"], "image_std": own["image_std"]}
        except (FileNotFoundError, KeyError):
            raise OperatorError(f"{self.base} has no image_mean and image_std in preprocessor_config.json") from None
        resizing = {
            "size": {"height": self.size, "width": self.size},
            "resample": int(RESAMPLE),
            "do_convert_rgb": True,
        }
        return {"image_processor_type": "ViTImageProcessor"} | resizing | normalization

    def _pixels(self, file: Path) -> Array:
        return np.asarray(read_image(file, self.window).resize((self.size, self.size), RESAMPLE))

    @cached_property
    def _site(self) -> tuple[list[Case], list[Array], Problems]:
        """The usable cases, their pixels, and the problems of the others."""
        if not self.classes:
            raise OperatorError("this task needs a recipe with classes in its [model] table").without_data()
        problems = Problems()
        cases = list[Case]()

        def images() -> Iterator[Array]:
            for name, file, row in self._table_rows(problems) if self.table else self._folder_rows():
                label = self.spelled(row["label"])
                with problems.of(name if label in self.classes else f"{name} ({label!r})"):
                    if label not in self.classes:
                        raise Unusable("a class is not in the recipe's [model]", f"use {', '.join(self.classes)}")
                    if "split" in row and row["split"].lower() not in SPLITS:
                        raise Unusable("a split is not train, test or validation", "correct the column split")
                    if row.get("person") == "":
                        raise Unusable("a row has no person", "fill in the column person")
                    person = row.get("person") or person_of(name, self.person)
                    split = SPLITS[row["split"].lower()] if "split" in row else split_of(person)
                    problems.keep_apart(case := Case(name, (file,), label, split, person), x := self._pixels(file))
                    cases.append(case)
                    yield x

        return cases, on_disk(images()), problems

    def _folder_rows(self) -> Iterator[tuple[str, Path, dict[str, str]]]:
        if not self.folder or not (folder := Path(self.folder).expanduser()).is_dir():
            raise OperatorError("set the task's option folder to a folder that exists, or set table").without_data()
        for file in files_in(folder):
            parts = file.relative_to(folder).parts
            is_split = parts[0].lower() in SPLITS and self.spelled(parts[0]) not in self.classes
            keys = ("split", "label") if is_split else ("label",)
            yield "/".join(parts), file, {"label": ""} | dict(zip(keys, parts[:-1], strict=False))

    def _table_rows(self, problems: Problems) -> Iterator[tuple[str, Path, dict[str, str]]]:
        path = Path(self.table).expanduser()
        try:
            table = read_table(path, ["file", "label"], whole=True)
        except (OperatorError, OSError) as error:  # it may quote the table
            problems.names["the table can't be read", "it needs the columns file and label"].append(str(error))
            return
        problems.notes += (f"{path.name}: {note}" for note in table.notes)
        names = [name.lower() for name in table.columns]
        if (unused := [name for name in names if name not in COLUMNS]) and "person" not in names and not self.person:
            problems.notes.append(f"{path.name}: no column is named person, and {', '.join(unused)} is not used")
        for cells in zip(*table.columns.values(), strict=True):
            row = dict(zip(names, map(str.strip, cells), strict=True))
            yield row["file"], _named(Path(self.folder or path.parent).expanduser(), row["file"]), row


def _named(folder: Path, name: str) -> Path:
    """The file that a table names, which may have been written on Windows."""
    return folder / name.strip().replace("\\", "/")
