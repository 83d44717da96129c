"""An organization's part in a study: get its dictionary, map the table's columns, and check the table."""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from murmur.clients.settings import FILE, Settings, load_settings
from murmur.output import out, plain, print_table, shell_command
from murmur.protocol.errors import MurmurError, OperatorError, Unavailable
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.clients.agent.coordinator_api import Link
    from murmur.tables.study import Mapping, Study
    from murmur.tables.suggest import Suggestion

MAP = "map.toml"
DICTIONARY = "study.toml"


def add_study(directory: Path, name: str, table: str) -> Path:
    """Let an enrolled client take part in a study; returns the path of its map.toml, which only names the table so far.

    table: path, or URL of a database. Raises OperatorError if the client has a task of this name.
    """
    from murmur.tables.study import Mapping, mapping_text

    settings = load_settings(directory)
    if name in settings.tasks:
        raise OperatorError(f"{directory / FILE} has a task {name!r} already")
    check_table(table)
    study = _download(settings, name)
    folder = directory / name
    folder.mkdir(exist_ok=True)
    _write_dictionary(folder, study)
    mapping = Mapping(study=DICTIONARY, table=_absolute(table))
    (folder / MAP).write_text(mapping_text(mapping, {}), encoding="utf-8")
    with (directory / FILE).open("a", encoding="utf-8") as file:
        file.write(f'\n[tasks.{toml.key(name)}]\nstudy = "{name}/{MAP}"\n')
    return folder / MAP


def map_table(directory: Path, name: str, table: str, *, ask: bool) -> None:
    """Accept the newest dictionary, and propose mappings for columns that map.toml lacks."""
    from murmur.commands.table import show_how_to_confirm
    from murmur.tables.study import load_mapping, mapping_text
    from murmur.tables.suggest import propose

    settings = load_settings(directory)
    if name and name not in settings.studies:
        add_study(directory, name, table)
        settings = load_settings(directory)
    name, path = _chosen(settings, name)
    study = _download(settings, name)
    for said in _write_dictionary(path.parent, study):
        out.print(said, soft_wrap=True)
    before = load_mapping(path)
    if table:
        check_table(table)
        before = before.model_copy(update={"table": _absolute(table)})
    before, _, found = propose(study, before)
    kept = {column: source for column, source in before.columns.items() if column in study.columns}
    found.columns.update({column: source for column, source in kept.items() if source.guess})
    if ask and sys.stdin.isatty():
        _ask(study, found)
    columns = {
        column: {**kept, **found.columns}[column] for column in study.columns if column in {**kept, **found.columns}
    }
    mapping = before.model_copy(update={"study": DICTIONARY, "columns": columns})
    path.write_text(mapping_text(mapping, found.doubts), encoding="utf-8")
    _show(path, study, mapping, found)
    show_how_to_confirm(path, mapping)
    out.print(f"Correct {plain(path)} if needed. Next: {_command('check', directory)}", soft_wrap=True)


def check_studies(directory: Path, name: str, *, as_json: bool) -> bool:
    """Check the site's tables, and whether their dictionaries are current. False if a table doesn't match."""
    from murmur.commands.table import show_check

    settings = load_settings(directory)
    fits = True
    for study, path in settings.studies.items():
        if name in ("", study):
            fits = show_check(path, as_json=as_json) and fits
            if not as_json:
                _tell_new_dictionary(settings, study, path)
    if not as_json:
        out.print(_next_step(directory, fits=fits), soft_wrap=True)
    return fits


def _next_step(directory: Path, *, fits: bool) -> str:
    from murmur.commands.client.site import running

    if not fits:
        return (
            "The site can't take part in analyses that need a red column, but may join for the others. Correct the "
            f"table or map.toml, then: {_command('check', directory)}"
        )
    return "The agent is already running." if running(directory) else f"Next: {_command('join', directory)}"


def _tell_new_dictionary(settings: Settings, name: str, path: Path) -> None:
    from murmur.tables.study import load_study

    try:
        newest = _download(settings, name, tries=1)
    except Unavailable:
        return out.print("the coordinator can't be reached: whether this dictionary is in force is not known")
    except MurmurError as error:
        return out.print(plain(error.detail), soft_wrap=True)
    if newest.sha256 != load_study(path.parent / DICTIONARY).sha256:
        out.print(f"the study has a new dictionary: {_command('map', settings.directory)}", soft_wrap=True)


def _chosen(settings: Settings, name: str) -> tuple[str, Path]:
    studies = settings.studies
    if not name and len(studies) == 1:
        return next(iter(studies.items()))
    if name not in studies:
        there = ", ".join(studies) or "none: add one with --study NAME --table FILE"
        raise OperatorError(f"name the study with --study; {settings.directory / FILE} has {there}")
    return name, studies[name]


@contextmanager
def recorded_link(settings: Settings) -> Generator[Link]:
    """A connection to the coordinator whose requests appear in the site's record."""
    from murmur.clients.agent.coordinator_api import Link
    from murmur.clients.identity import load_identity
    from murmur.clients.site.record import FILE as RECORD
    from murmur.clients.site.record import Record

    ca = settings.ca_file if settings.ca_file.exists() else None
    identity = load_identity(settings.key_file)
    link = Link(settings.coordinator, name=settings.name, identity=identity, ca=ca, proxy=settings.proxy)
    record = Record(settings.directory / RECORD)
    link.before_sending = record.leaves
    try:
        yield link
    finally:
        link.close()
        record.close()


def _download(settings: Settings, name: str, *, tries: int = 5) -> Study:
    """The current dictionary, validated like a file."""
    from murmur.tables.study import read_study

    with recorded_link(settings) as link:
        return read_study(link.study(name, tries=tries).values, name)


def _write_dictionary(folder: Path, study: Study) -> list[str]:
    """Write study.toml. Returns the differences from the previously accepted one."""
    from murmur.tables.study import load_study, study_text

    path = folder / DICTIONARY
    said = list[str]()
    if path.exists():
        before = load_study(path)
        if before.sha256 == study.sha256:
            return []
        changed = [name for name, column in study.columns.items() if before.columns.get(name) != column]
        gone = [name for name in before.columns if name not in study.columns]
        said = [f"accepted a new dictionary; new or changed: {plain(', '.join(changed) or 'none')}"]
        said += [f"no longer needed: {plain(', '.join(gone))}"] if gone else []
    path.write_text(study_text(study), encoding="utf-8")
    return said


def _ask(study: Study, suggestion: Suggestion) -> None:
    """Ask whether each guess is right, and for units that the table does not determine."""
    from murmur.tables.study import confirmed

    for name, source in suggestion.columns.items():
        column = study.columns[name]
        if source.guess and typer.confirm(f"{name}: {suggestion.question(name)}. Is that right?", default=False):
            source = confirmed(source)
        if name in suggestion.doubts and column.unit:
            question = f"unit of {source.from_ or name!r} in your table"
            unit = typer.prompt(question, default=source.unit or column.unit, type=str).strip()
            source = source.model_copy(update={"unit": unit})
            del suggestion.doubts[name]
        suggestion.columns[name] = source


def _show(path: Path, study: Study, mapping: Mapping, found: Suggestion) -> None:
    rows: list[list[str]] = []
    for name in study.columns:
        there = name in mapping.columns
        source = mapping.source(name)
        codes = ", ".join(f"{theirs} = {ours}" for theirs, ours in source.values.items())
        rows.append([name, (source.from_ or name) if there else "", source.unit, codes, found.question(name)])
    print_table(plain(path), ["column", "in your table", "unit", "codes", "to decide"], rows)


def check_table(table: str) -> None:
    if not table:
        raise OperatorError("name your table with --table")
    if "://" not in table and not Path(table).expanduser().is_file():
        raise OperatorError(f"there is no file {table} (looked in {Path.cwd()})")


def _absolute(table: str) -> str:
    return table if "://" in table else str(Path(table).expanduser().absolute())


def _command(name: str, directory: Path) -> str:
    """A client command for this folder, for messages."""
    return shell_command(
        "murmur", "client", name, *([] if directory == Path("murmur-client") else ["--dir", directory])
    )
