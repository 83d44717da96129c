"""Predicts a class, findings or a number for images and 3D scans, with a pretrained model. See docs/images.md.

P = pictures, H, W = pixels
"""

import json
import math
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

import numpy as np
import torch
from PIL import Image
from pydantic import Field, field_validator, model_validator
from torch import Tensor, nn

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.tables.grid import find

from .folders.class_folders import cases_in, fitting_files
from .folders.patterns import Pattern
from .imaging import pictures as pictures_module
from .imaging.image_arrays import array_cases, has_one_array, is_array_file, pictures_of
from .imaging.image_files import contrast_remedy, is_faint, person_in, read_image_file, refuse_blank, study_in
from .imaging.normalization import Normalization, measure_normalization, stated_normalization
from .imaging.parquet_images import (
    PackedImage,
    cases_of_tables,
    is_one_of_several,
    is_parquet,
    read_image_rows,
    unpack_pictures,
    with_packed_image,
)
from .imaging.pictures import PLANES, Pictures, UnusableFile, is_scan, slices_of
from .imaging.scan_files import TILE, contact_sheet
from .networks.classifier import Classifier
from .networks.parts import Parts
from .options import check_flips, library
from .prepared.stored_arrays import FlippedArrays
from .reading.examples import Array, Case, Example, Input, fingerprint
from .reading.file_names import IMAGE_SUFFIX
from .reading.problems import UNREADABLE_TABLE, Problems, Unusable
from .reading.rows import Rows, filled_cell, with_renamed_column

RESAMPLE = Image.Resampling.BICUBIC
FLIPPED_AXES = {"vertical": 0, "horizontal": 1}
THICK_SLICES = 2.5  # a scan's slices are thick if they are this many times farther apart than its pixels
PREVIEW_PER_LABEL = 6  # images of each label in the picture of a check
MAX_PREVIEW = 60  # images in that picture

PREDICTION_CODE = """\
processor = transformers.AutoImageProcessor.from_pretrained(folder)

import sys

sys.path.insert(0, str(folder))
from pictures import read_pictures  # reads PNG, JPEG, DICOM and NIfTI files as in training


@torch.no_grad()
def predict(file):
    images = read_pictures(file, window={window}, slices={slices}, plane={plane!r}).images
    images = [image.resize(({size}, {size}), processor.resample) for image in images]
    logits = model(**processor(images, return_tensors="pt")).logits.mean(0)
    return {result}
"""


class Images(Classifier):
    """A task that classifies a site's images or scans.

    Attributes:
        folder: A folder with a subfolder for each class, or with Parquet files. With `table`, where its paths start.
        size: The pixels of each side, to which images are resized.
        window: The values that become black and white. See `read_pictures`.
        slices: The most slices that the model sees of a 3D scan.
        plane: The direction of these slices.
        flips: The directions in which training images are mirrored at random.
    """

    shared_options: ClassVar[tuple[str, ...]] = (
        *Classifier.shared_options,
        "size",
        "window",
        "slices",
        "plane",
        "flips",
    )
    free_options: ClassVar[tuple[str, ...]] = (*Classifier.free_options, "flips")
    newer_options: ClassVar[tuple[str, ...]] = (*Classifier.newer_options, "slices", "plane")
    auto_class: ClassVar[str] = "AutoModelForImageClassification"
    name: ClassVar[str] = "images"
    noun: ClassVar[str] = "image"
    has_files: ClassVar[bool] = True

    folder: str = ""
    size: int = Field(default=224, ge=8)
    window: tuple[float, float] | None = None
    slices: int = Field(default=32, ge=1)
    plane: Literal["axial", "coronal", "sagittal"] = "axial"
    flips: tuple[Literal["horizontal", "vertical"], ...] = ()

    @field_validator("window")
    @classmethod
    def _check_window_order(cls, window: tuple[float, float] | None) -> tuple[float, float] | None:
        if window and window[0] >= window[1]:
            raise ValueError("the lowest and the highest value are needed, in this order")
        return window

    @model_validator(mode="after")
    def _check_flips(self) -> Self:
        check_flips(self.flips, self.classes)
        return self

    def input_columns(self) -> tuple[str, ...]:
        return ("file",)

    def files_folder(self) -> str:
        return self.folder

    def read_rows(self, table: Path, problems: Problems) -> Rows:
        """Return the rows of a table that names its images, or of a Parquet file that contains them."""
        if not is_parquet(table):
            return super().read_rows(table, problems)
        file_column = str(self.columns.get("file", "file"))
        rows = read_image_rows(table, file_column, self.site_labels.is_known, problems)
        return rows or super().read_rows(table, problems)

    def with_label_column(self, rows: Rows, problems: Problems) -> Rows:
        """Also accept the column `labels`, as many data sets of Hugging Face call it."""
        rows = super().with_label_column(rows, problems)
        has_label = "label" in self.renamed_columns() or find(rows.columns, "label")
        if has_label or not self._outcome.has_one_class or "labels" not in rows.columns:
            return rows
        return with_renamed_column(rows, "labels", "label")

    def with_files(self, case: Case, find_file: Callable[[str], Path]) -> Case:
        if isinstance(case.cells.get("file"), PackedImage):
            return with_packed_image(case)
        name = filled_cell(case.cells, "file")
        return replace(case, name=name, files=(find_file(name),))

    def table_cases(self, path: str, problems: Problems, split: str) -> list[Case]:
        file = Path(path).expanduser()
        if (self.table or self.file) and is_one_of_several(file):
            problems.notes.append((f"{file.name} is one of several parts", "to use all, set only the option folder"))
        if not is_array_file(file):
            return super().table_cases(path, problems, split)
        findings = self.classes if self.outcome == "findings" else ()
        label_file = self.label_file_of(file) if has_one_array(file) else None
        return array_cases(file, label_file, findings, problems)

    def folder_cases(self, folder: str, problems: Problems) -> list[Case]:
        """Return a case for each image, with the label and the split that its path names."""
        path = Path(folder).expanduser()
        files = [case.files[0] for case in cases_in(path)] if folder else []
        if not files or not all(map(is_parquet, files)):
            return self.labelled_files(folder, cases_in, problems)

        if self.pattern:
            files = [case.files[0] for case in fitting_files(cases_in(path), Pattern(self.pattern), problems)]
        try:
            return cases_of_tables(path, files, lambda table: self.table_cases(str(table), problems, ""))
        except (OperatorError, OSError) as error:  # it may quote a table, so it stays at the site like a name
            problems.errors[UNREADABLE_TABLE].append(str(error))
            return []

    def input_settings(self) -> dict[str, Any]:
        return self.model_dump(include={"size", "window", "slices", "plane"})

    def feature_settings(self) -> dict[str, Any]:
        return super().feature_settings() | self._processor

    def read_input(self, case: Case, problems: Problems) -> Input:
        pictures = self._read_pictures(case, problems)
        if is_faint(pictures):
            problems.warnings["an image has almost no contrast", contrast_remedy(pictures)].append(case.name)

        arrays = [
            np.asarray(image.resize((self.size, self.size), RESAMPLE).convert("RGB")) for image in pictures.images
        ]
        original = fingerprint(pictures.original)
        return Input(arrays=arrays, original=original, person=person_in(pictures), study=study_in(pictures))

    def variants(self, parts: Parts) -> list[Parts]:
        variants: list[Parts] = [parts]
        for flip in sorted({*self.flips}):
            variants += [FlippedArrays(variant, FLIPPED_AXES[flip]) for variant in variants]
        return variants

    def batch(self, parts: list[Array]) -> dict[str, Tensor]:
        mean = torch.tensor(self._normalization.mean)
        std = torch.tensor(self._normalization.std)
        pixels_PHW3 = (torch.from_numpy(np.stack(parts)) / 255 - mean) / std
        return {"pixel_values": pixels_PHW3.permute(0, 3, 1, 2).contiguous()}

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`. The last one has a picture of what the model gets."""
        results = [*super().findings(show)]
        if self.site.examples:
            results[-1] = replace(results[-1], picture=self._preview(self.site.examples))
        yield from results

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write each image's predictions to the table `out`, and return a summary with any warnings.

        `source` is a folder, one image, or a table with a column `file`. Nothing is written if an image is unusable.
        """
        problems = Problems()
        if source.is_dir():
            cases = cases_in(source)
        elif IMAGE_SUFFIX.search(source.name) or not source.suffix:
            cases = [Case(name=source.name, cells={}, files=(source,))]
        else:
            cases = self.new_cases(source, problems)

        examples = self.new_examples(cases, problems)
        if not examples:
            raise OperatorError(f"{source} has no images")
        file_column = [("file",), *((example.case.name,) for example in examples)]
        self.write_predictions(model, examples, file_column, out)
        return problems.with_warnings(f"{out} has predictions for {len(examples):,} images")

    def save_preprocessing(self, folder: Path) -> None:
        (folder / "preprocessor_config.json").write_text(json.dumps(self._processor, indent=2) + "\n")
        shutil.copyfile(pictures_module.__file__, folder / "pictures.py")

    def prediction_code(self) -> str:
        values = {"window": self.window, "slices": self.slices, "plane": self.plane, "size": self.size}
        return PREDICTION_CODE.format(**values, result=self.result_code())

    def for_onnx(self, model: nn.Module) -> tuple[nn.Module, dict[str, Tensor]]:
        return self.for_export(model), {"pixel_values": torch.randn(2, 3, self.size, self.size)}

    def agreed(self) -> dict[str, Any]:
        """Return the shared options, and a mark if the processor's normalization differs from the stated one.

        The mark keeps versions from loading that were trained with the stated one.
        """
        if self._normalization == self._stated_normalization:
            return super().agreed()
        return super().agreed() | {"normalization": "of the base's processor"}

    @cached_property
    def _stated_normalization(self) -> Normalization:
        file = self.base_folder / "preprocessor_config.json"
        if not file.exists():
            raise OperatorError(f"{self.base} has no {file.name}: choose a base for images").without_data()
        return stated_normalization(json.loads(file.read_text()))

    @cached_property
    def _normalization(self) -> Normalization:
        stated = self._stated_normalization
        try:
            processor = self.from_base("AutoImageProcessor")
        except ImportError, ValueError:
            problem = f"transformers can't load the image processor of {self.base}"
            raise OperatorError(f"{problem}: install torchvision, or choose another base").without_data() from None
        return measure_normalization(processor, stated)

    @property
    def _processor(self) -> dict[str, Any]:
        """The preprocessing in transformers' terms: the whole image, without a crop, and the base's normalization."""
        normalization = {"image_mean": self._normalization.mean, "image_std": self._normalization.std}
        resizing = {
            "size": {"height": self.size, "width": self.size},
            "resample": int(RESAMPLE),
            "do_convert_rgb": True,
        }
        return {"image_processor_type": "ViTImageProcessor"} | resizing | normalization

    def _read_pictures(self, case: Case, problems: Problems) -> Pictures:
        (file,) = case.files
        if case.pixels is not None:
            return pictures_of(case.pixels) if is_array_file(file) else unpack_pictures(case.pixels, self.window)
        return self._read_scan(case, problems) if is_scan(file) else read_image_file(file, self.window)

    def _read_scan(self, case: Case, problems: Problems) -> Pictures:
        """Return the slices of a NIfTI file, after the checks of its header that `volumes` has."""
        volume_files = library("murmur.tasks.scans.volume_files")  # only scans need nibabel
        volume = volume_files.Volume.read(case.files)
        if len(volume.values_CXYZ) > 1:
            raise Unusable("a scan has several volumes", "export one of them")
        try:
            pictures = slices_of(volume.values_CXYZ[0], self.window, self.slices, self.plane)
        except UnusableFile as error:
            raise Unusable(*error.args) from None
        refuse_blank(pictures)

        if volume.is_sheared:
            problems.warnings[volume_files.SHEARED].append(case.name)

        axis = PLANES.index(self.plane)
        if volume.values_CXYZ.shape[1 + axis] > self.slices:
            rule = f"the model sees only {self.slices} slices of a scan", "raise slices in the recipe's [model]"
            problems.record_cut(rule, case.name)
        if volume.spacing.max() > THICK_SLICES * volume.spacing[axis]:
            acquired = PLANES[volume.spacing.argmax()]
            rule = f"a scan has {acquired} slices, and is read as {self.plane}", "check plane in the recipe's [model]"
            problems.warnings[rule].append(case.name)
        return pictures

    def _preview(self, examples: list[Example]) -> str:
        """Return a picture of a few evenly spaced images of each label, as a PNG file in base64."""
        by_caption = defaultdict[str, list[Example]](list)
        for example in examples:
            by_caption[self.caption(example)].append(example)

        chosen = list[Example]()
        for alike in by_caption.values():
            chosen += alike[:: math.ceil(len(alike) / PREVIEW_PER_LABEL)]

        tiles = list[tuple[str, Image.Image]]()
        for example in chosen[:MAX_PREVIEW]:
            middle_slice = Image.fromarray(example.arrays[len(example.arrays) // 2])
            caption = f"{self.caption(example)}: {example.case.files[0].name}"
            tiles.append((caption, middle_slice.resize((TILE, TILE), Image.Resampling.NEAREST)))
        return contact_sheet(tiles, PREVIEW_PER_LABEL)
