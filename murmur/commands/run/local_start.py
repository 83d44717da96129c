"""Starts a script on its author's machine, to see which files its offer needs, and whether it is broken."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from murmur.engine.task.script_arguments import declarations_of, own_words
from murmur.engine.task.task_code import code_files
from murmur.offering import task_file
from murmur.protocol.errors import OperatorError
from murmur.protocol.project_files import DATA_FOLDERS, SETTINGS_SUFFIXES, is_module, names_settings, without_secrets
from murmur.protocol.recipe import Recipe
from murmur.protocol.studies import MIN_PEOPLE
from murmur.protocol.system.settings_files import YAML_SUFFIXES, leaves_of, parse_yaml
from murmur.protocol.task_references import with_arguments

MAX_SETTINGS = 200  # values in a file whose name doesn't say that it has settings
_IDENTIFIER = re.compile(r"[A-Za-z][_-]?\d{3}|^\d{4,}[1-9]$")
_TARGET = re.compile(r"""\b(?:_target_|class_path)["']?\s*:\s*["']?(\w+(?:\.\w+)+)""")
# No data causes these. Hydra reports a class that it can't import as another error.
_BROKEN = re.compile(
    r"\b(ImportError|ModuleNotFoundError|NameError|SyntaxError|IndentationError|unrecognized arguments"
    r"|MissingConfigException|ConfigCompositionException|ConfigAttributeError|InterpolationKeyError"
    r"|ScannerError|ParserError: while|Error locating target)\b"
)


class LocalStart(NamedTuple):
    """What a script's start has shown.

    Attributes:
        files: The modules and settings files that the sites need.
        root: The folder that has all of these.
        error: Why it has not reached its loop, if that may be for lack of data.
    """

    files: Sequence[Path]
    root: Path
    error: OperatorError | None = None


def start_locally(reference: str, options: Mapping[str, Any], recipe: Recipe, *, names_sample: bool) -> LocalStart:
    """Run a script up to its loop. Raise OperatorError if it fails with a sample, or for a cause other than data."""
    from murmur.engine.script.source import read_script
    from murmur.engine.script.task import Script

    file = task_file(reference)
    error = None
    with closing(Script(file, **with_arguments(options, recipe.args))) as script:
        script.rehearse()
        try:
            script.loop()
        except OperatorError as failure:
            if names_sample or not failure.facts.get("before_loop"):
                raise
            if _is_broken(failure):
                raise OperatorError(f"nothing was offered, because {failure.detail}") from None
            error = failure
        loaded = script.loaded_files()

    declarations = declarations_of(reference)
    defaults = [Path(os.path.normpath(file.parent / name)) for name in declarations.settings_files]
    sample = _paths_in(own_words(options, declarations))
    project = read_script(file).project or file.parent
    folders = {file.parent, project, Path.cwd()}
    candidates = {*loaded, *defaults}
    settings = [path for path in candidates if not is_module(path.name) and not _may_be_data(path, folders, sample)]

    # Without data, it may have ended before it has imported these.
    modules = {*code_files(reference, imports_from=project), *_modules_named_in(settings, folders)}
    files = sorted({*modules, *settings, *(path for path in candidates if is_module(path.name))})
    return LocalStart(files, Path(os.path.commonpath([project, *(path.parent for path in files)])), error)


def _is_broken(error: OperatorError) -> bool:
    cause = error.__cause__
    missing = str(cause.filename) if isinstance(cause, FileNotFoundError) else ""
    lacks_settings = missing.endswith((".json", *SETTINGS_SUFFIXES)) and names_settings(Path(missing).name)
    return lacks_settings or _BROKEN.search(error.detail) is not None


def _paths_in(words: Sequence[str]) -> list[Path]:
    """Return the files and folders that a command line names. Only this machine gets it, so the sites need none."""
    parts = (part for word in words for part in word.split("=", 1))
    paths = (Path(os.path.abspath(part)) for part in parts if part and os.path.exists(part))
    return [path for path in paths if path != Path.cwd() and path not in Path.cwd().parents]


def _may_be_data(file: Path, folders: set[Path], sample: Sequence[Path]) -> bool:
    """Return whether a file that seems to have settings is with the data, or has rows, people or a password.

    `--include` still adds it.
    """
    data_folders = [folder / name for folder in folders for name in DATA_FOLDERS]
    if any(map(file.is_relative_to, (*sample, *data_folders))):
        return True
    text = file.read_text(errors="replace")
    if without_secrets(text) != text:
        return True
    if file.suffix not in (".json", *YAML_SUFFIXES):
        return False
    names = (os.path.relpath(file, folder) for folder in folders)
    is_named_settings = file.suffix in YAML_SUFFIXES and names_settings(min(names, key=len))
    return _lists_people(parse_yaml(text)) or (not is_named_settings and _has_rows(parse_yaml(text)))


def _lists_people(content: Any, depth: int = 3) -> bool:
    """Return whether there is a list such as [P001, P017, ...]. The sizes of layers have no letter, and few digits."""
    if isinstance(content, dict):
        return depth > 0 and any(_lists_people(inner, depth - 1) for inner in content.values())
    entries = content if isinstance(content, list) else ()
    return sum(isinstance(entry, str) and bool(_IDENTIFIER.search(entry)) for entry in entries) >= MIN_PEOPLE


def _has_rows(content: Any) -> bool:
    """Return whether a file may be a table: a list, several entries with the same fields, or very many values."""
    if not isinstance(content, dict):
        return True
    groups = [
        [*content.values()],
        *([*inner.values()] if isinstance(inner, dict) else inner for inner in content.values()),
    ]
    fields = ([tuple(entry) for entry in group if isinstance(entry, dict)] for group in groups)
    has_records = any(len(of_group) >= MIN_PEOPLE and len({*of_group}) == 1 for of_group in fields)
    listed = sum(len(inner) for inner in content.values() if isinstance(inner, list))
    return has_records or len(leaves_of(content)) + listed > MAX_SETTINGS


def _modules_named_in(settings: Sequence[Path], folders: set[Path]) -> Iterator[Path]:
    """Yield the files that entries such as `_target_: models.net.Net` import, directly or not."""
    targets = {target for file in settings for target in _TARGET.findall(file.read_text(errors="replace"))}
    for parts in (target.split(".") for target in targets):
        for folder in folders:
            paths = (folder.joinpath(*parts[:depth]) for depth in range(1, len(parts)))
            for module in (module for path in paths for module in (path / "__init__.py", path.with_suffix(".py"))):
                if module.is_file():
                    yield from code_files(str(module), imports_from=folder)
