"""The options of a built-in task: those of the site, and those of the recipe's [model] table."""

import hashlib
import importlib
import re
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar

import torch
from pydantic import BaseModel, ConfigDict, ValidationError
from torch import nn

from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.protocol.recipes.built_in import built_in_defaults

# For each flip of an image or a scan, the words in a class's name whose meaning it would reverse.
SIDES = {
    "horizontal": "left|right",
    "vertical": "upper|lower",
    "left-right": "left|right",
    "back-front": "anterior|posterior",
    "foot-head": "inferior|superior|upper|lower",
}


class Options(BaseModel):
    """A task whose fields are its options. All need defaults: a site has no recipe at first, and the lead no data.

    Attributes:
        name: The name by which recipes and sites know the task.
        shared_options: The options that a recipe may set. A version only loads with the same values.
        free_options: Those of them that don't change what the weights mean, and may differ.
        newer_options: Those that earlier releases lacked. Their versions load as long as these have their defaults.
    """

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)
    name: ClassVar[str] = ""
    shared_options: ClassVar[tuple[str, ...]] = ()
    free_options: ClassVar[tuple[str, ...]] = ()
    newer_options: ClassVar[tuple[str, ...]] = ()

    def __init__(self, **options: Any) -> None:
        try:
            super().__init__(**options)
        except ValidationError as error:
            raise OperatorError("the task's options: " + "; ".join(map(str, mistakes(error, type(self))))) from None

    def agreed(self) -> dict[str, Any]:
        """Return the options that all sites must agree on, as JSON values."""
        return self.model_dump(mode="json", include=set(self.shared_options))

    def recipe_defaults(self) -> dict[str, Any]:
        """Return the settings for a recipe that has none of its own."""
        return built_in_defaults(self.name, self.model_dump(include={"tune", "outcome"}))

    def stamped[M: nn.Module](self, module: M) -> M:
        """Add the hash of `agreed()` to a module as a frozen tensor, so that its versions need the same options."""
        defaults = type(self).model_fields
        unchanged = [name for name in self.newer_options if getattr(self, name) == defaults[name].default]
        terms = {name: value for name, value in self.agreed().items() if name not in (*self.free_options, *unchanged)}

        digest = hashlib.sha256(canonical_json(terms)).digest()
        module.register_parameter("terms", nn.Parameter(torch.tensor([*digest]).float(), requires_grad=False))
        return module


def check_class_weights(class_weights: Sequence[float], classes: Sequence[str]) -> None:
    """Raise ValueError unless each class has a weight, or none has. A site without a recipe has no classes yet."""
    if classes and class_weights and len(class_weights) != len(classes):
        raise ValueError(f"class_weights needs {len(classes)} numbers, in the order of classes")


def check_label_map(mapped_names: Iterable[str | int], classes: Sequence[str]) -> None:
    """Raise ValueError unless each label becomes one of the classes. A site without a recipe has no classes yet."""
    names = {name.casefold() for name in classes}
    for name in mapped_names:
        if classes and str(name).casefold() not in names:
            raise ValueError(f"label_map has {name!r}, but the classes are {', '.join(classes)}")


def check_flips(flips: Sequence[str], classes: Sequence[str]) -> None:
    """Raise ValueError if a flip would turn a class such as "left kidney" into its opposite."""
    for flip in flips:
        for name in classes:
            if re.search(rf"(?<![a-z])({SIDES[flip]})(?![a-z])", name.casefold()):
                raise ValueError(f"the flip {flip!r} would reverse the meaning of {name!r}: remove it from flips")


def library(name: str) -> Any:
    """Import an optional library; raises OperatorError if it is not installed."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise missing_library(error) from None


def missing_library(error: ModuleNotFoundError) -> OperatorError:
    return OperatorError(f"this task needs {error.name}: pip install {error.name}").without_data()
