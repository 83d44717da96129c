"""The words by which settings, commands and users' packages refer to tasks."""

from collections.abc import Mapping
from typing import Any

GROUP = "murmur.tasks"  # the group of entry points, and the package of the built-in tasks
BUILT_IN = ("chat", "images", "texts", "volumes")  # modules of murmur.tasks, each with a class of that name
SHARE_OPTION = "murmur_share"  # an option of any task: with "2/4", it has the second of four shares of its data
PARTITION_OPTION = "murmur_partition"  # an option of a script whose data is divided, such as "dirichlet:0.3"
FOLDER_OPTION = "murmur_folder"  # an option of a script: the folder in which it runs
CACHE_OPTION = "murmur_cache"  # an option of any task, which a site sets: the folder for its prepared data
ARGS_OPTION = "murmur_args"  # an option of a script: the arguments that its run sets, by name
COPIES_OPTION = "murmur_copies"  # an option of a script: by path, the file that it reads instead
OFFERS = "offers:"  # starts the reference of an open task. Its data follows: a path, or "study:" and a name.
FLOWER = "flower:"  # prefix of references to Flower ClientApps
SCRIPT = "__main__"  # the name within its file of a task that is a script


def split_reference(reference: str) -> tuple[str, str]:
    """Return the file or module of "file.py:Class" or "module:Class", and the name. A script's file needs no name."""
    if reference.endswith(".py") and not reference.startswith((OFFERS, FLOWER)):
        return reference, SCRIPT
    source, _, name = reference.rpartition(":")
    return source, name


def with_arguments(options: Mapping[str, Any], args: Mapping[str, Any]) -> dict[str, Any]:
    """Return a task's options with the arguments that a run sets for its script, if it sets any."""
    return {**options, ARGS_OPTION: {**args}} if args else {**options}


def names_code(reference: str) -> bool:
    """Return whether this is a reference to a file or a module, and not the name of an installed task."""
    return ":" in reference or reference.endswith(".py")


def names_script(reference: str) -> bool:
    source, name = split_reference(reference)
    return name == SCRIPT and source.endswith(".py")
