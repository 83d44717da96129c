"""The folders of nnU-Net and the Medical Segmentation Decathlon: cases, their channels, and dataset.json."""

import json
import os
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from murmur.protocol.errors import OperatorError

from ..imaging.scan_files import VOLUME_SUFFIX, files_in
from ..reading.examples import Case
from ..reading.problems import Problems, Unusable
from ..scans.segmentation import IGNORED

# dcm2niix writes a .json next to each volume, and the headers .mhd and .nhdr have their voxels in another file.
COMPANION_SUFFIX = re.compile(r"\.(json|z?raw(\.gz)?)$", re.IGNORECASE)
SPLIT_BY_SUFFIX = {"Tr": "train", "Va": "validation", "Ts": "test"}
IGNORE_LABEL = "ignore"  # nnU-Net's name for voxels that nobody has drawn
USED_KEYS = {"labels", "channel_names", "modality"}
# Keys of dataset.json that describe the data, or repeat what its folders show.
DESCRIPTIVE_KEYS = {
    *("name", "description", "reference", "citation", "licence", "license", "release", "relase", "converted_by"),
    *("tensorImageSize", "file_ending", "numTraining", "numTest", "overwrite_image_reader_writer"),
    *("training", "validation", "test", "quantitative"),
}


class DatasetFile(NamedTuple):
    """What a site's dataset.json says.

    Attributes:
        class_by_label: The model's class for each label of the site's masks.
        unused_keys: The keys that may say something that Murmur doesn't follow.
        other_structures: The site's labels that the recipe lacks. They become background.
        is_assumed: Whether the site has no such file, so that its labels and channels count in the recipe's order.
    """

    class_by_label: dict[int, int]
    unused_keys: list[str]
    other_structures: list[str]
    is_assumed: bool = False


def dataset_folder(folder: Path) -> Path:
    """Return the folder itself, or its only subfolder with imagesTr, which unpacking an archive has made."""
    inner = [images.parent for images in folder.glob("*/imagesTr")]
    return inner[0] if len(inner) == 1 and not has_nnunet_layout(folder) else folder


def has_nnunet_layout(folder: Path) -> bool:
    """Return whether a folder has imagesTr, or folders of images and masks with the same names."""
    image_folder, mask_folder = _training_folders(folder)
    if image_folder.name == "imagesTr":
        return True
    image_names = {case_name(file.name) for file in files_in(image_folder)}
    return any(case_name(file.name) in image_names for file in files_in(mask_folder))


def labelled_cases(folder: Path, problems: Problems) -> list[Case]:
    """Return the cases of an nnU-Net folder, each with the path of its mask as its label.

    If there is no labelsTs, the cases of imagesTr have no split yet. Unusable files, such as an image without a mask,
    are added to `problems`.
    """
    training_folders = _training_folders(folder)
    has_test_data = (folder / "labelsTs").is_dir()
    cases: list[Case] = []
    for suffix, split in SPLIT_BY_SUFFIX.items():
        image_folder = folder / f"images{suffix}"
        mask_folder = folder / f"labels{suffix}"
        if suffix == "Tr":
            image_folder, mask_folder = training_folders
        elif not mask_folder.is_dir():
            if suffix != "Ts" and files_in(image_folder):  # challenges withhold the masks of their tests
                note = f"{image_folder.name} is not used, because there is no {mask_folder.name}"
                problems.notes.append((note, "add the masks if you have them"))
            continue

        masks = _volume_files(mask_folder, problems)
        images = _group_channels(_volume_files(image_folder, problems), whole_cases=masks)
        stated_split = {} if suffix == "Tr" and not has_test_data else {"split": split}
        for name in sorted({*images, *masks}):
            case = Case(name=f"{image_folder.name}/{name}", cells={})
            with problems.catching(case.name):
                if name not in images or name not in masks:
                    raise Unusable("an image has no mask, or a mask no image", "add the other file or remove this one")
                cells = {"file": name, "label": masks[name]} | stated_split
                path = images[name][0].relative_to(folder).as_posix()
                cases.append(replace(case, cells=cells, path=path, files=images[name]))

    if (folder / "splits_final.json").exists():
        problems.notes.append(
            ("splits_final.json is not used", "to choose the splits, use a table with a column split")
        )
    return cases


def image_cases(source: Path, problems: Problems, channel_count: int) -> list[Case]:
    """Return the cases of a folder, or the one of a file, for a prediction."""
    files = _volume_files(source, problems)
    images = _group_channels(files, whole_cases=())

    cases = list[Case]()
    for name, channels in images.items():
        if channel_count > 1 or len(channels) == 1:
            cases.append(Case(name=name, cells={}, files=channels))
            continue
        rule = "the model has one channel, so numbered files count as cases", "remove those that are other channels"
        problems.warnings[rule].append(name)
        cases += [Case(name=VOLUME_SUFFIX.sub("", file.name), cells={}, files=(file,)) for file in channels]
    return cases


def channel_files(file: Path, channels: Sequence[str]) -> tuple[Path, ...]:
    """Return the files of all channels if this one is NAME_0000 or has the first one's name, or else the file alone."""
    if numbered := re.fullmatch(rf"(.*)_0000({VOLUME_SUFFIX.pattern})", file.name, re.IGNORECASE):
        return tuple(file.with_name(f"{numbered[1]}_{number:04}{numbered[2]}") for number in range(len(channels)))
    if len(channels) < 2:
        return (file,)

    around_name = _name_pattern(channels[0]).split(file.name)
    if len(around_name) != 2:
        return (file,)

    files = [file]
    for channel in channels[1:]:
        spellings = channel, channel.lower(), channel.upper(), channel.capitalize()
        candidates = [file.parent / spelling.join(around_name) for spelling in spellings]
        files += [candidate for candidate in candidates if os.path.exists(candidate)][:1]
    return tuple(files) if len(files) == len(channels) else (file,)


def are_named_after(files: Sequence[Path], channels: Sequence[str]) -> bool:
    """Return whether each channel has a file with its name, so that their order is certain."""
    pairs = zip(files, channels, strict=False)
    return len(files) == len(channels) and all(_name_pattern(channel).search(file.name) for file, channel in pairs)


def case_name(path: str) -> str:
    """Return the name of a scan's file without its folders, its suffix and the number of a first channel."""
    file_name = re.split(r"[/\\]", path)[-1]
    return VOLUME_SUFFIX.sub("", file_name).removesuffix("_0000")


def read_dataset_file(
    folder: Path, classes: Sequence[str], channels: Sequence[str], label_map: Mapping[int, str]
) -> DatasetFile:
    """Read a site's dataset.json, and match its labels with the recipe's classes by their names.

    Args:
        folder: The site's nnU-Net folder.
        classes: The recipe's classes, without the background, which is class 0.
        channels: The recipe's channels.
        label_map: The class of each label, if the site states it as an option. It replaces the file's labels.

    Raises:
        OperatorError: dataset.json is malformed, lacks a class, or has other channels than the recipe.
    """
    # `without_data` marks a message as free of site data, so an agent may send it to the coordinator in full.
    recipe_classes = [name.casefold() for name in ("background", *classes)]
    if IGNORE_LABEL in recipe_classes:
        raise OperatorError("ignore marks voxels that nobody drew: remove it from the recipe's classes").without_data()

    numbers = {name: number for number, name in enumerate(recipe_classes)} | {IGNORE_LABEL: IGNORED}
    mapped_classes = {label: name.casefold() for label, name in {0: "background", **label_map}.items()}
    if label_map and not {*recipe_classes} <= {*mapped_classes.values()}:
        raise OperatorError(f"label_map needs a label for each class: {', '.join(classes)}").without_data()

    if not os.path.lexists(folder / "dataset.json"):
        names = mapped_classes if label_map else dict(enumerate(recipe_classes))
        class_by_label = {label: numbers[name] for label, name in names.items()}
        return DatasetFile(class_by_label=class_by_label, unused_keys=[], other_structures=[], is_assumed=True)

    try:
        dataset = json.loads((folder / "dataset.json").read_bytes())
        site_labels = mapped_classes if label_map else dataset["labels"]
        site_classes = mapped_classes if label_map else _class_names_by_label(dataset["labels"])
        channel_names = dataset.get("channel_names") or dataset["modality"]
        site_channels = [channel_names[str(number)].casefold() for number in range(len(channel_names))]
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        example = example_of_dataset_file(classes, channels)
        raise OperatorError(f"the site's folder needs a dataset.json such as {example}").without_data() from None

    # The site must have every class, because an organ that was never drawn is not background.
    has_repeated_label = len(site_classes) != len(site_labels)
    if not {*recipe_classes} <= {*site_classes.values()} or has_repeated_label:
        listed = ", ".join(recipe_classes)
        raise OperatorError(f"the labels of dataset.json must include the recipe's: {listed}").without_data()
    if site_channels != [name.casefold() for name in channels]:
        raise OperatorError(f"the channels of dataset.json must be, in order: {', '.join(channels)}").without_data()

    return DatasetFile(
        class_by_label={label: numbers.get(name, numbers["background"]) for label, name in site_classes.items()},
        unused_keys=[key for key in dataset if key not in USED_KEYS | DESCRIPTIVE_KEYS],
        other_structures=[name for name in site_classes.values() if name not in numbers],
    )


def example_of_dataset_file(classes: Sequence[str], channels: Sequence[str]) -> str:
    labels = {name: number for number, name in enumerate(("background", *classes))}
    return json.dumps({"channel_names": dict(enumerate(channels)), "labels": labels}, ensure_ascii=False)


def _training_folders(folder: Path) -> tuple[Path, Path]:
    """Return the folders of the images and of the masks. Outside of nnU-Net, their names often lack the "Tr"."""
    if (folder / "imagesTr").is_dir():
        return folder / "imagesTr", folder / "labelsTr"
    return folder / "images", folder / ("labels" if (folder / "labels").is_dir() else "masks")


def _name_pattern(channel: str) -> re.Pattern[str]:
    return re.compile(rf"(?<![a-z\d]){re.escape(channel)}(?![a-z\d])", re.IGNORECASE)


def _class_names_by_label(labels: dict[str, Any]) -> dict[int, str]:
    """Return each label's name in lowercase, from either form of dataset.json: {"1": "liver"} or {"liver": 1}."""
    names = dict[int, str]()
    for key, value in labels.items():
        if isinstance(value, list):
            raise OperatorError("dataset.json has regions, which overlap: give each label one number").without_data()
        if isinstance(value, str) and key.isdecimal():
            names[int(key)] = value.casefold()
        else:
            names[int(value)] = key.casefold()
    return names


def _group_channels(files: dict[str, Path], whole_cases: Collection[str]) -> dict[str, tuple[Path, ...]]:
    """Return the files of each case by its name: the channels NAME_0000, NAME_0001 and so on, or NAME alone.

    A numbered file is a case by itself if its full name is in `whole_cases`, or if an earlier channel is missing.
    """
    cases = defaultdict[str, tuple[Path, ...]](tuple)
    for name, file in files.items():
        stem = re.sub(r"_\d{4}$", "", name)
        may_be_channel = name not in whole_cases and f"{stem}_0000" in files
        is_next_channel = may_be_channel and name == f"{stem}_{len(cases[stem]):04}"
        cases[stem if is_next_channel else name] += (file,)
    return dict(cases)


def _volume_files(folder: Path, problems: Problems) -> dict[str, Path]:
    """Return the volumes of a folder, or the one file given, by name without the suffix. Others are problems."""
    files: dict[str, Path] = {}
    paths = [folder] if folder.is_file() else files_in(folder)
    for file in paths:
        with problems.catching(file.name):
            name, is_volume = VOLUME_SUFFIX.subn("", file.name)
            if not is_volume and not COMPANION_SUFFIX.search(file.name):
                remedy = "remove it, or convert a DICOM series with dcm2niix"
                raise Unusable("a file is not NIfTI, NRRD or MetaImage", remedy)
            if is_volume and files.setdefault(name, file) != file:
                raise Unusable("two files have the same name", "remove or rename one")
    return files
