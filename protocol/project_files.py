"""Which of the files that a script reads are its settings. All others, except modules, are its data."""

import re
from collections.abc import Collection
from itertools import takewhile
from pathlib import PurePath

from .studies import MIN_PEOPLE

SETTINGS_SUFFIXES = (".cfg", ".conf", ".gin", ".ini", ".toml", ".yaml", ".yml")  # not JSON, which often holds data
DATA_FOLDERS = ("data", "dataset", "datasets")
SECRET_KEY = r"(\w*_)?(password|passwd|secret|(api|secret|access)_?key|(auth|access|api|hf)_token)"
_SECRET_VALUE = r"""(?P<quote>["']?)(?!null\b|[$?~"'\s]).*?(?P=quote)(?=[ \t\r]*($|[,}]|\s#))"""
_SECRET = re.compile(rf"""(?P<key>\b{SECRET_KEY}["']?[ \t]*[:=][ \t]*){_SECRET_VALUE}""", re.IGNORECASE | re.MULTILINE)
_WORDS = r"conf|config|configuration|cfg|setting|(h|hyper)?param|hyperparameter|option|opt|arg|hyp"
_OF_SETTINGS = re.compile(rf"(?<![a-z])({_WORDS})s?(?![a-z])", re.IGNORECASE)


def is_module(name: str) -> bool:
    return name.endswith(".py")


def names_settings(text: str) -> bool:
    """Return whether a path or a flag says that it is for settings, as "conf/a.json" and "--hparams" do."""
    return text == "-c" or _OF_SETTINGS.search(text) is not None


def may_be_code(name: str) -> bool:
    return name.endswith((".py", ".json", *SETTINGS_SUFFIXES))


def is_with_data(name: str) -> bool:
    """Return whether a file is in a folder of data, as "../data/p1/params.json" is, but not "conf/data/a.yaml"."""
    folders = takewhile(lambda folder: not names_settings(folder), PurePath(name).parent.parts)
    return any(folder.lower() in DATA_FOLDERS for folder in folders)


def settings_among(names: Collection[str], named_as_settings: Collection[str] = ()) -> list[str]:
    """Return the settings among files that a script has read, by their paths from its folder.

    "conf/model.json" and "train.yaml" are settings. "labels.json" is data, and so is a "params.yaml" for each patient.

    Args:
        named_as_settings: Those that follow a flag such as `--config`.
    """
    others = [name for name in names if name not in named_as_settings and not is_with_data(name)]
    in_folder = [name for name in others if names_settings(str(PurePath(name).parent))]
    likely = [
        name for name in others if name not in in_folder and (names_settings(name) or name.endswith(SETTINGS_SUFFIXES))
    ]
    if len(likely) >= MIN_PEOPLE:  # then only those beside the script, or above it
        likely = [name for name in likely if names_settings(name) and {*PurePath(name).parent.parts} <= {".."}]
    settings = {*named_as_settings, *in_folder, *(likely if len(likely) < MIN_PEOPLE else ())}
    return [name for name in names if name in settings]


def without_secrets(settings: str) -> str:
    """Return the text of a settings file with "hidden" for each password and key. `${oc.env:KEY}` is none."""
    return _SECRET.sub(r"\g<key>\g<quote>hidden\g<quote>", settings)
