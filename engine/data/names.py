"""Finds the names of a data set's columns and classes, which say what its numbers mean."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch.utils.data import ConcatDataset, Subset

from murmur.protocol.data_names import NameKind, plain_spelling

from .examples import TARGETS
from .sources import Sets, Stream

Names = tuple[str, ...]

HOW_TO_REPORT: dict[NameKind, str] = {
    "columns": "set dataset.columns in data() to the names of the input's columns, as they were read",
    "classes": "set dataset.classes in data() to the names of the classes 0, 1, …",
}
HOW_TO_ALIGN: dict[NameKind, str] = {
    "columns": "select the columns by name in data(), and set dataset.columns to that list",
    "classes": "number the classes by one fixed list in data(), and set dataset.classes to that list",
}


def name_lists(dataset: Any, kind: NameKind) -> list[Names]:
    """Return a data set's own names, or else those of each data set that it is made of and that has any.

    The data sets of a task with `mixed = True` may each mean something else, so their names are not returned.
    """
    names = _columns_of(dataset) if kind == "columns" else _classes_of(dataset)
    if names:
        return [names]
    return [names for part in _parts_of(dataset) for names in name_lists(part, kind)]


def first_difference(kind: NameKind, names: Sequence[str], other_names: Sequence[str]) -> int | None:
    """Return the first position that means something else in the two lists, or None if they agree.

    Two lists of classes also agree if one only ends earlier, because all its classes have the same numbers.
    """
    for position, (name, other_name) in enumerate(zip(names, other_names, strict=False)):
        if plain_spelling(name) != plain_spelling(other_name):
            return position
    if kind == "columns" and len(names) != len(other_names):
        return min(len(names), len(other_names))
    return None


def has_moved_name(names: Sequence[str], other_names: Sequence[str]) -> bool:
    """Return whether a name has different positions in two lists."""
    positions = {plain_spelling(name): position for position, name in enumerate(names)}
    others = {plain_spelling(name): position for position, name in enumerate(other_names)}
    return any(positions[name] != others[name] for name in positions.keys() & others.keys())


def _parts_of(dataset: Any) -> Sequence[Any]:
    """Return the data sets whose examples this one passes on."""
    if isinstance(dataset, Subset):
        return [dataset.dataset]
    if isinstance(dataset, ConcatDataset):
        return dataset.datasets
    if isinstance(dataset, Sets) and not dataset.adds_set_names:
        return dataset.sets
    if isinstance(dataset, Stream):
        return [dataset.source]
    return []


def _columns_of(dataset: Any) -> Names:
    return tuple(map(str, _as_list(getattr(dataset, "columns", None))))


def _classes_of(dataset: Any) -> Names:
    """Return the names of the classes 0, 1, …, or none if the data set's attributes may mean something else."""
    classes = _as_list(getattr(dataset, "classes", None)) or _hugging_face_classes(dataset)
    # Other data sets use this attribute for their labels, or for the class of each example.
    if not all(isinstance(name, str) for name in classes) or len(set(classes)) < len(classes):
        return ()

    # These are the two ways to give an ImageFolder's classes other numbers than their positions.
    numbers = getattr(dataset, "class_to_idx", None)
    if isinstance(numbers, Mapping) and any(numbers.get(name, at) != at for at, name in enumerate(classes)):
        return ()
    if getattr(dataset, "target_transform", None) is not None:
        return ()
    return tuple(map(str, classes))


def _hugging_face_classes(dataset: Any) -> list[Any]:
    """Return the names of the `ClassLabel` that is the target of a data set of Hugging Face."""
    features = getattr(dataset, "features", None)
    if not isinstance(features, Mapping):
        return []
    target_feature = next((features[key] for key in TARGETS if key in features), None)
    return _as_list(getattr(target_feature, "names", None))


def _as_list(value: Any) -> list[Any]:
    """Return the items of a list, an array or a table's index; nothing for values without such an order."""
    if not isinstance(value, Collection) or isinstance(value, str | bytes | set | frozenset | Mapping):
        return []
    return list(value) if getattr(value, "ndim", 1) == 1 else []
