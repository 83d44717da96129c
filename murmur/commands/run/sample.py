"""Whether a script's data is on this machine. Without it, a start would take seconds only to fail.

A wrong guess costs little: either the script fails after all, or the sites build a first model that it could have.
"""

import ast
import os
import re
from collections.abc import Iterator

from murmur.engine.task.script_arguments import declarations_of
from murmur.engine.task.task_code import code_files
from murmur.protocol.arguments import name_of
from murmur.protocol.system.declared_arguments import names_data

DATA_SUFFIXES = (".csv", ".tsv", ".parquet", ".feather", ".xlsx", ".npy", ".npz", ".h5", ".hdf5", ".jsonl", ".gz")
_READERS = re.compile(r"read_(csv|table|parquet|feather|excel)|loadtxt|genfromtxt|load_from_disk|ImageFolder")
_OF_OUTPUT = re.compile(r"out|save|log|result|prediction|submission|cache")
_FOLDER_VARIABLE = re.compile(r"^\$\{[^}]+\}/")  # as in "${hydra:runtime.cwd}/data"
_MANDATORY = "???"  # a value that OmegaConf needs from the command line


def missing_input(script: str) -> str:
    """Return a required argument of a script without any, or its data's path if none that it names exists; else ""."""
    files = [*code_files(script)]
    trees = [ast.parse(file.read_bytes()) for file in files]
    calls = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call)]
    declarations = declarations_of(script)

    required = [flag for call in calls for flag in _required_flag(call) if name_of(flag) not in declarations.by_name]
    required += [key for key, text in declarations.data_keys.items() if text == _MANDATORY]
    if required:
        return required[0]

    paths = [path for call in calls for path in _input_path(call)]
    paths += [_FOLDER_VARIABLE.sub("", text) for text in declarations.data_keys.values() if text not in ("", "null")]
    may_exist = (_may_exist(path, [".", *(str(file.parent) for file in files[:1])]) for path in paths)
    return "" if not paths or any(may_exist) else paths[0]


def _required_flag(call: ast.Call) -> Iterator[str]:
    flag = _first_text(call)
    keywords = _constant_keywords(call)
    is_required = keywords.get("required") is True if flag.startswith("-") else "nargs" not in keywords
    if _function_name(call) == "add_argument" and flag and is_required:
        yield flag


def _input_path(call: ast.Call) -> Iterator[str]:
    """Yield the path of `read_csv("a.csv")`, `np.load("a.npz")` or `add_argument("--data", default="scans")`."""
    function = _function_name(call)
    first = _first_text(call)
    if first and (_READERS.fullmatch(function) or (function == "load" and first.endswith(DATA_SUFFIXES))):
        yield first

    default = _constant_keywords(call).get("default")
    if function == "add_argument" and isinstance(default, str) and not _OF_OUTPUT.search(first):
        is_folder = names_data(name_of(first)) and (name_of(first) != "data" or "/" in default)
        if default.endswith(DATA_SUFFIXES) or (default and is_folder):
            yield default


def _may_exist(path: str, folders: list[str]) -> bool:
    is_unknown = "://" in path or "$" in path
    return is_unknown or any(os.path.exists(os.path.join(folder, os.path.expanduser(path))) for folder in folders)


def _function_name(call: ast.Call) -> str:
    return getattr(call.func, "attr", getattr(call.func, "id", ""))


def _first_text(call: ast.Call) -> str:
    first = call.args[0] if call.args else None
    return first.value if isinstance(first, ast.Constant) and isinstance(first.value, str) else ""


def _constant_keywords(call: ast.Call) -> dict[str | None, object]:
    """Return a call's keywords. One that is not a constant has the value None."""
    return {word.arg: word.value.value if isinstance(word.value, ast.Constant) else None for word in call.keywords}
