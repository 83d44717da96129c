"""Segments 3D scans with MONAI's U-Net: on patches during a run, and on whole scans at its end. See docs/images.md.

B = examples, C = channels, K = classes with the background, X, Y, Z = voxels, N = voxels of a mask
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

import numpy as np
import torch
from pydantic import Field, PositiveFloat, PositiveInt, model_validator
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from murmur import CheckResult
from murmur.protocol.errors import OperatorError

from .folders.nnunet_folders import (
    IGNORE_LABEL,
    DatasetFile,
    are_named_after,
    case_name,
    channel_files,
    dataset_folder,
    example_of_dataset_file,
    has_nnunet_layout,
    image_cases,
    labelled_cases,
    read_dataset_file,
)
from .folders.patterns import as_list
from .folders.scan_folders import scan_cases
from .folders.scan_pairing import NO_CASES, ScanPairing
from .folders.scan_patterns import ScanPatterns
from .imaging.scan_files import VOLUME_SUFFIX
from .networks.cards import usage_section
from .networks.devices import on_best_device
from .options import check_class_weights, check_flips, check_label_map, library
from .reading.cases import Cases
from .reading.examples import Case, Example, Input, fingerprint
from .reading.problems import NO_LABEL, LeftOut, Problems, Unusable
from .reading.rows import cell, filled_cell
from .scans.itk_files import data_files
from .scans.masks import has_mask_for_each_class, mask_files, read_mask
from .scans.scan_inputs import DEFAULT_CT_WINDOW, Plan, is_ct, model_input, normalize, preview, warn_of_equal_channels
from .scans.scan_measures import (
    OTHER_SCALE,
    Scan,
    describe_people,
    describe_site,
    deviations,
    measure_scan,
    on_other_scale,
)
from .scans.segmentation import (
    AXES,
    IGNORED,
    FixedPatches,
    Patches,
    WholeScans,
    Windows,
    dice_and_cross_entropy,
    dice_of_cases,
    dice_terms,
)
from .scans.volume_card import PREDICTION_CODE
from .scans.volume_files import Volume

PLAN = ("spacing", "size", "intensity", "patch", "widths")
MAX_FOREGROUND_VOXELS = 1000  # positions in a case's mask that are kept, as centers of patches


class Volumes(Cases):
    """A task that segments a site's 3D scans. The options from `spacing` to `widths` are the plan.

    Attributes:
        folder: The folder with the scans and their masks, and with dataset.json if there is one.
        pattern: The paths of the scans in that folder, as in `{person}/ct.nii.gz`, or those of each channel.
        mask_pattern: The paths of their masks, or those of each class.
        classes: The structures to segment, without the background.
        label_map: The class, or "background", for each number in the site's masks. It replaces dataset.json's labels.
        channels: The name of each channel. A channel called CT keeps its units.
        spacing: The millimeters between voxels, to which scans are resampled.
        size: The usual extent of a scan in millimeters.
        intensity: A low and a high value under the masks, for each channel in turn. CT has a default.
        patch: The voxels of a training patch along each axis.
        widths: The number of features at each level of the U-Net.
        class_weights: The weight of each class in the cross entropy. That of the background is 1.
        flips: The axes along which training patches are mirrored at random.
        describe: If set, the task has no model, and its data is the spacing, size and intensity of each person's scans.
    """

    shared_options: ClassVar[tuple[str, ...]] = ("classes", "channels", *PLAN, "class_weights", "flips", "describe")
    free_options: ClassVar[tuple[str, ...]] = ("class_weights", "flips")
    name: ClassVar[str] = "volumes"
    noun: ClassVar[str] = "image"
    has_files: ClassVar[bool] = True
    public_weights: ClassVar[bool] = True  # random, and the hash of the plan
    final_split: ClassVar[str] = "whole test scans"

    folder: str = ""
    pattern: str | tuple[str, ...] = ""
    mask_pattern: str | tuple[str, ...] = ""
    classes: tuple[str, ...] = Field(default=(), max_length=IGNORED - 1)
    label_map: dict[int, str] = Field(default_factory=dict[int, str])
    channels: tuple[str, ...] = ()
    spacing: tuple[PositiveFloat, PositiveFloat, PositiveFloat] | None = None
    size: tuple[PositiveFloat, PositiveFloat, PositiveFloat] | None = None
    intensity: tuple[float, ...] = ()
    patch: tuple[PositiveInt, PositiveInt, PositiveInt] | None = None
    widths: tuple[PositiveInt, ...] = Field(default=(16, 32, 64), min_length=2)
    class_weights: tuple[PositiveFloat, ...] = ()
    flips: tuple[Literal["left-right", "back-front", "foot-head"], ...] = ()
    describe: bool = False

    @model_validator(mode="after")
    def _check_classes(self) -> Self:
        check_class_weights(self.class_weights, self.classes)
        check_flips(self.flips, self.classes)
        if self.classes:
            check_label_map(self.label_map.values(), ("background", *self.classes, IGNORE_LABEL))
        return self

    @model_validator(mode="after")
    def _check_patterns(self) -> Self:
        scans = as_list(self.pattern)
        masks = as_list(self.mask_pattern)
        self.check_patterns([*scans, *masks])
        if bool(scans) != bool(masks):
            raise ValueError("pattern and mask_pattern need each other")
        if self.channels and len(scans) not in (0, 1, len(self.channels)):
            raise ValueError(f"give one pattern, or one for each of {', '.join(self.channels)}")
        if self.classes and len(masks) not in (0, 1, len(self.classes)):
            raise ValueError(f"give one mask_pattern, or one for each of {', '.join(self.classes)}")
        return self

    @property
    def model(self) -> Any:
        """The function that builds the model. With `describe`, the task doesn't have this attribute."""
        if self.describe:
            raise AttributeError("model")

        def build() -> nn.Module:
            network = library("monai.networks.nets").UNet(**self._unet_arguments)
            return self.stamped(Windows(network, self._plan.patch))

        return build

    def input_columns(self) -> tuple[str, ...]:
        return ("file",)

    def files_folder(self) -> str:
        return self.folder

    def with_files(self, case: Case, find_file: Callable[[str], Path]) -> Case:
        """Return the case of a row whose `file` is a scan or its first channel, and whose `label` is its mask."""
        name = filled_cell(case.cells, "file")
        cells = {**case.cells}
        if mask_name := cell(cells, "label"):
            cells["label"] = find_file(mask_name)
        return replace(case, name=name, cells=cells, files=channel_files(find_file(name), self.channels))

    def folder_cases(self, folder: str, problems: Problems) -> list[Case]:
        if not folder:
            raise OperatorError(NO_CASES).without_data()
        stated = ScanPatterns(as_list(self.pattern), as_list(self.mask_pattern)) if self.pattern else None
        path = Path(folder).expanduser()
        if not stated and has_nnunet_layout(dataset_folder(path)):
            return labelled_cases(dataset_folder(path), problems)

        self._require_classes()
        pairing = ScanPairing(self.classes, self.channels, mask_name=str(self.label), names_people=not self.person)
        return scan_cases(path, stated, pairing, problems, ignore=self.ignore)

    def caption(self, example: Example) -> str:
        return ", ".join(map(str, mask_files(example.case)))

    def read_targets(self, cases: list[Case], problems: Problems) -> Iterator[tuple[Case, None]]:
        """Yield the cases that have a mask. It is read with the image, whose grid it must have."""
        self._require_classes()
        for case in cases:
            with problems.catching(case.name):
                if not case.cells["label"]:
                    raise LeftOut(*NO_LABEL)
                yield case, None

    def input_files(self, case: Case) -> tuple[Path, ...]:
        files = (*case.files, *mask_files(case))
        return (*files, *(data_file for file in files for data_file in data_files(file)))

    def input_settings(self) -> dict[str, Any]:
        options = self.model_dump(include={"channels", "spacing", "size", "intensity"})
        return options | {"labels": self._dataset_file.class_by_label, "is_mapped": bool(self.label_map)}

    def examples_of(self, split: str) -> list[Example]:
        return super().examples_of("test" if split == self.final_split else split)

    def read_input(self, case: Case, problems: Problems) -> Input:
        """Return a case's measures. With a plan, also its image, its mask and some positions in that, resampled."""
        volume = Volume.read(case.files)
        values_CXYZ = normalize(volume, self.channels)
        warn_of_equal_channels(volume, case, problems)
        mask_XYZ = read_mask(volume, case, self._dataset_file.class_by_label, problems, is_mapped=bool(self.label_map))
        if (mask_XYZ == IGNORED).all():
            raise Unusable("a mask has only the label ignore", "draw a part of it, or remove the case")

        scan = measure_scan(volume, values_CXYZ, mask_XYZ)
        original = fingerprint(volume.values_CXYZ)
        if not self.spacing:
            return Input(arrays=(), original=original, details=scan.to_json())

        self._warn_of_deviations(scan, case, problems)
        mask_XYZ = volume.resampled(mask_XYZ[None], self._plan.spacing, "nearest-exact")[0]
        foreground_N = np.flatnonzero((mask_XYZ > 0) & (mask_XYZ != IGNORED))
        if not np.isin(scan.classes, mask_XYZ.take(foreground_N)).all():
            rule = "a class of a mask vanishes at the plan's spacing", "lower spacing in the recipe's [model]"
            problems.warnings[rule].append(case.name)

        step = 1 + len(foreground_N) // MAX_FOREGROUND_VOXELS
        centers_N3 = np.column_stack(np.unravel_index(foreground_N[::step], mask_XYZ.shape))
        arrays = model_input(volume, values_CXYZ, self.channels, self._plan), mask_XYZ, centers_N3
        return Input(arrays=arrays, original=original, details=scan.to_json())

    def review(self, examples: list[Example], problems: Problems) -> None:
        self._review_labels(examples, problems)
        if not examples:
            return
        if unused := [key for key in self._dataset_file.unused_keys if key not in self.ignore]:
            note = f"dataset.json: these keys are not used: {', '.join(unused)}"
            problems.notes.append((note, "the folders or the table name the cases; list the keys in the option ignore"))
        for name, count in self._count_cases(examples).items():
            if not count:
                problems.notes.append((f"no mask has {name}", "if it was not drawn, draw it before you train"))
        if self.spacing and self.intensity:
            for example in on_other_scale(examples, self.channels, self.intensity):
                problems.warnings[OTHER_SCALE].append(example.case.name)
        elif self.spacing and any(map(is_ct, self.channels)):
            problems.assume(f"the recipe's [model] has no intensity, so CT is clipped to {[*DEFAULT_CT_WINDOW]}")

    def data(self, split: str) -> Dataset[Any] | None:
        """Return random patches for training, whole scans for `final_split`, and fixed patches otherwise.

        With `describe`, return a row for each person.
        """
        examples = self.examples_of(split)
        if not examples:
            return None
        if self.describe:
            return TensorDataset(describe_people(examples))

        patch = self._plan.patch  # refuses an incomplete plan, for every split
        arrays = [example.arrays for example in examples]
        if split == self.final_split:  # a subclass may have its own model or loss, which need all logits
            return WholeScans(arrays) if self.is_built_in else Patches(arrays, patch=None)
        if split != "train":
            return FixedPatches(arrays, patch)
        return Patches(arrays, patch, flipped_axes=sorted({AXES.index(flip) for flip in self.flips}))

    def loss(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> Tensor:
        return dice_and_cross_entropy(logits_BKXYZ, mask_BXYZ, self.class_weights)

    def metrics(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> dict[str, tuple[Any, Any]]:
        dice_B = dice_of_cases(logits_BKXYZ, mask_BXYZ)
        return {"dice": (dice_B.nansum(), dice_B.isfinite().sum())}

    def predictions(self, logits_BKXYZ: Tensor, mask_BXYZ: Tensor) -> tuple[str, Tensor, Tensor]:
        return "overlaps", *dice_terms(logits_BKXYZ, mask_BXYZ)

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`, with the cases of each class and a picture of some."""
        yield from super().findings(show)
        examples = self.site.examples
        if examples:
            yield CheckResult("scans", "green", describe_site(examples))
        if examples and (others := self._dataset_file.other_structures):
            yield CheckResult("labels", "green", f"not in the recipe, and so background: {', '.join(others)}")
        if examples and self.spacing:  # without a plan, the next line of the check says so
            listed = ", ".join(f"{name} {count}" for name, count in self._count_cases(examples).items())
            yield CheckResult(
                "cases", "green", f"{len(examples)} cases; with {listed}", picture=preview(examples, self._plan.spacing)
            )

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write a mask for each case in `source` to the folder `out`, with labels 1, 2, … in the order of `classes`.

        `source` is a folder, one scan, or a table with a column `file`.

        Returns:
            A summary, with warnings about scans that are far from the plan.

        Raises:
            OperatorError: There is no case, `out` is not new or empty, or a case is unusable. In the last event, the
                other cases' masks have been written.
        """
        problems = Problems()
        is_table = source.is_file() and not VOLUME_SUFFIX.search(source.name)
        cases = self.new_cases(source, problems) if is_table else image_cases(source, problems, len(self.channels))
        if not cases or not _is_new_or_empty(out):
            raise OperatorError(f"{source} must have scans, and --out must be a new or empty folder")
        out.mkdir(parents=True, exist_ok=True)

        written = 0
        with on_best_device(model.eval()) as device:
            for case in cases:
                # `reading` records an unusable case under this name, and the loop continues.
                with problems.reading(case.name), torch.no_grad():
                    mask_file = out / f"{case_name(case.name) if is_table else case.name}.nii.gz"
                    if mask_file.exists():
                        raise Unusable("two files have the same name", "remove or rename one")

                    volume = Volume.read(case.files)
                    values_CXYZ = normalize(volume, self.channels)
                    warn_of_equal_channels(volume, case, problems)
                    image_CXYZ = torch.from_numpy(model_input(volume, values_CXYZ, self.channels, self._plan))
                    mask_XYZ = volume.write_mask(model(image_CXYZ[None].to(device))[0].cpu(), mask_file)
                    self._warn_of_deviations(measure_scan(volume, values_CXYZ, mask_XYZ), case, problems)
                    written += 1

        labels = ", ".join(f"{number} {name}" for number, name in enumerate(self.classes, 1))
        summary = problems.with_warnings(f"{out} has {written} masks, with the labels {labels}")
        problems.raise_if_any(with_names=True, work_done=summary)
        return summary

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        """Write the weights and arguments of `monai.networks.nets.UNet`, and the plan. Return the card's section."""
        save_file(model.network.state_dict(), folder / "model.safetensors")
        config = {"network": self._unet_arguments, "orientation": "RAS"} | self.agreed()
        config["intensity"] = self._plan.windows
        (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")
        return usage_section(
            "config.json has the arguments of MONAI's UNet, and the recipe's [model].", PREDICTION_CODE
        )

    def for_onnx(self, model: Any) -> tuple[nn.Module, Tensor]:
        return model.network, torch.randn(2, len(self.channels), *self._plan.patch)

    @property
    def _plan(self) -> Plan:
        """The recipe's plan. Reading it raises OperatorError if the plan is incomplete or invalid."""
        windows = self.intensity or DEFAULT_CT_WINDOW * len(self.channels)
        has_intensities = bool(self.channels) and len(windows) == 2 * len(self.channels)
        if not (self.spacing and self.patch and self.classes and has_intensities):
            keys = {"classes": self.classes, "spacing": self.spacing, "intensity": has_intensities, "patch": self.patch}
            missing = ", ".join(key for key, is_set in keys.items() if not is_set)
            problem = f"the recipe's [model] has no complete plan: run murmur images describe, or set {missing}"
            raise OperatorError(f"{problem}; murmur client check measures a site's scans").without_data()
        if not all(low < high for low, high in np.reshape(windows, (-1, 2))):
            raise OperatorError("intensity needs a lower and a higher value for each channel").without_data()
        return Plan(self.spacing, self.patch, windows)

    @property
    def _unet_arguments(self) -> dict[str, Any]:
        return {
            "spatial_dims": 3,
            "in_channels": len(self.channels),
            "out_channels": 1 + len(self.classes),
            "channels": self.widths,
            "strides": self._plan.strides(len(self.widths)),
            "num_res_units": 2,
        }

    @cached_property
    def _folder(self) -> Path:
        """The folder with dataset.json."""
        if table := self.table or self.file:
            return Path(self.folder or Path(table).parent).expanduser()
        return dataset_folder(Path(self.folder).expanduser())

    @cached_property
    def _dataset_file(self) -> DatasetFile:
        return read_dataset_file(self._folder, self.classes, self.channels, self.label_map)

    def _require_classes(self) -> None:
        if not (self.classes and self.channels):
            raise OperatorError("this task needs a recipe with classes and channels in [model]").without_data()

    def _review_labels(self, examples: list[Example], problems: Problems) -> None:
        """Say what is assumed about the numbers in the masks, and about the order of the channels."""
        if not self._dataset_file.is_assumed:
            return
        cases = [example.case for example in examples]
        has_file_for_each_class = bool(cases) and all(map(has_mask_for_each_class, cases))
        has_assumed_labels = not (self.label_map or has_file_for_each_class)
        has_named_channels = all(are_named_after(case.files, self.channels) for case in cases)
        has_assumed_channels = not has_named_channels and len(as_list(self.pattern)) < 2

        has_labels_to_confuse = has_assumed_labels and len(self.classes) > 1
        if has_labels_to_confuse or (has_assumed_channels and len(self.channels) > 1):
            assumed = example_of_dataset_file(self.classes, self.channels)
            problems.notes.append(
                (f"there is no dataset.json, so this is assumed: {assumed}", "save it, corrected if your files differ")
            )
        elif has_assumed_labels:
            only_class = "".join(self.classes)
            problems.assume(f"there is no dataset.json, so the label 1 of the masks is taken for {only_class}")

    def _warn_of_deviations(self, scan: Scan, case: Case, problems: Problems) -> None:
        ranges_C2 = np.reshape(self._plan.windows, (-1, 2))
        if not self.intensity:  # only CT then has an expected range
            ranges_C2[[not is_ct(name) for name in self.channels]] = np.nan
        for rule in deviations(scan, self._plan.spacing, self.size, ranges_C2.ravel().tolist()):
            problems.warnings[rule].append(case.name)

    def _count_cases(self, examples: list[Example]) -> dict[str, int]:
        """Return the number of cases whose mask has each class."""
        counts = dict[str, int]()
        for number, name in enumerate(self.classes, 1):
            counts[name] = sum(number in Scan.of(example).classes for example in examples)
        return counts


def _is_new_or_empty(folder: Path) -> bool:
    return not folder.exists() or (folder.is_dir() and not any(folder.iterdir()))
