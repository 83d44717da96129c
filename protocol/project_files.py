"""Which of the files that a script reads are its settings. All others, except modules, are its data."""

import re
from collections.abc import Collection
from pathlib import PurePath

from .studies import MIN_PEOPLE

SETTINGS_SUFFIXES = (".cfg", ".conf", ".gin", ".ini", ".toml", ".yaml", ".yml")  # not JSON, which often holds data
_WORDS = r"conf|config|configuration|cfg|setting|(h|hyper)?param|hyperparameter|option|opt|arg|hyp"
_OF_SETTINGS = re.compile(rf"(?<![a-z])({_WORDS})s?(?![a-z])", re.IGNORECASE)


def is_module(name: str) -> bool:
    return name.endswith(".py")


def names_settings(text: str) -> bool:
    """Return whether a path or a flag says that it is for settings, as "conf/a.json" and "--hparams" do."""
    return text == "-c" or _OF_SETTINGS.search(text) is not None


def may_be_code(name: str) -> bool:
    return name.endswith((".py", ".json", *SETTINGS_SUFFIXES))


def settings_among(names: Collection[str], named_as_settings: Collection[str] = ()) -> list[str]:
    """Return the settings among files that a script has read, by their paths from its folder.

    "conf/model.json" and "train.yaml" are settings. "labels.json" is data, and so is a YAML file for each patient.

    Args:
        named_as_settings: Those that follow a flag such as `--config`.
    """
    certain = [name for name in names if name in named_as_settings or names_settings(name)]
    likely = [name for name in names if name not in certain and PurePath(name).suffix in SETTINGS_SUFFIXES]
    return [*certain, *(likely if len(likely) < MIN_PEOPLE else ())]
