"""An organization's part in a study: get its dictionary, map the table's columns, and check the table."""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from murmur.clients.settings import FILE, Settings, load_settings
from murmur.commands.output import out, plain, print_table, shell_command
from murmur.protocol.errors import MurmurError, OperatorError, Unavailable
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.clients.agent.coordinator_api import Link
    from murmur.tables.study import Mapping, Study
    from murmur.tables.suggest import Suggestion

MAP_FILE = "map.toml"
DICTIONARY_FILE = "study.toml"


def add_study(directory: Path, name: str, table: str) -> Path:
    """Let an enrolled client take part in a study: download its dictionary, and add it to client.toml.

    Args:
        directory: The client's folder. The study gets a subfolder.
        name: The study's name.
        table: The path of the site's table, or the URL of a database.

    Returns:
        The path of the study's map.toml, which names the table. If the file exists, its columns stay mapped.

    Raises:
        OperatorError: The client has a task of this name, or the table is missing.
    """
    from murmur.tables.study import Mapping, load_mapping, mapping_text

    settings = load_settings(directory)
    if name in settings.tasks:
        raise OperatorError(f"{directory / FILE} has a task {name!r} already")
    check_table(table)

    study = _download_dictionary(settings, name)
    folder = directory / name
    folder.mkdir(exist_ok=True)
    _write_dictionary(folder, study)
    mapping = Mapping(study=DICTIONARY_FILE, table=_absolute_table(table))
    if (folder / MAP_FILE).exists():  # a person has written it, or this site has taken part before
        mapping = load_mapping(folder / MAP_FILE).model_copy(update={"study": mapping.study, "table": mapping.table})
    (folder / MAP_FILE).write_text(mapping_text(mapping, {}), encoding="utf-8")  # {}: no comments on columns

    with (directory / FILE).open("a", encoding="utf-8") as file:
        file.write(f'\n[tasks.{toml.key(name)}]\nstudy = "{name}/{MAP_FILE}"\n')
    return folder / MAP_FILE


def map_table(directory: Path, name: str, table: str, *, ask: bool) -> None:
    """Accept a study's newest dictionary, propose mappings for the columns that map.toml lacks, and rewrite that file.

    Args:
        directory: The client's folder.
        name: The study, which is added if it is new to this client; empty for the client's only study.
        table: The path or URL of the site's table; empty to keep the one in map.toml.
        ask: Whether to ask about guesses and units, if there is a terminal.
    """
    from murmur.commands.table import ask_to_confirm, show_how_to_confirm
    from murmur.tables.study import confirm, load_mapping, mapping_text
    from murmur.tables.suggest import propose

    settings = load_settings(directory)
    if name and name not in settings.studies:
        add_study(directory, name, table)
        out.print("If the agent is running, restart it to take part in this study.")
        settings = load_settings(directory)
    name, path = _choose_study(settings, name)

    study = _download_dictionary(settings, name)
    for change in _write_dictionary(path.parent, study):
        out.print(change, soft_wrap=True)

    mapping = load_mapping(path)
    if table:
        check_table(table)
        mapping = mapping.model_copy(update={"table": _absolute_table(table)})
    # Reads the table. The returned mapping may now name a sheet, but does not have the suggested columns yet.
    mapping, _, suggestion = propose(study, mapping)

    # Earlier mappings stay if the study still has their column. Unconfirmed guesses among them are suggested again.
    earlier_sources = {column: source for column, source in mapping.columns.items() if column in study.columns}
    suggestion.columns.update({column: source for column, source in earlier_sources.items() if source.guess})
    is_interactive = ask and sys.stdin.isatty()
    if is_interactive:
        _ask_for_units(study, suggestion)

    sources = earlier_sources | suggestion.columns
    sources_in_study_order = {column: sources[column] for column in study.columns if column in sources}
    mapping = mapping.model_copy(update={"study": DICTIONARY_FILE, "columns": sources_in_study_order})
    # Each doubt becomes a comment above its column's line.
    path.write_text(mapping_text(mapping, suggestion.doubts), encoding="utf-8")

    _show_mapping(path, study, mapping, suggestion)
    has_guesses = any(source.guess for source in mapping.columns.values())
    if is_interactive and has_guesses and ask_to_confirm():
        confirm(path)
    elif has_guesses:
        out.print("Until the guesses are confirmed, each result says that this site has to check them.", soft_wrap=True)
        show_how_to_confirm(path, mapping)
    check_command = shell_command("murmur", "client", "check", dir=directory)
    out.print(f"Correct {plain(path)} if needed. Next: {check_command}", soft_wrap=True)


def check_studies(directory: Path, name: str, *, as_json: bool) -> bool:
    """Check the site's table for one study, or for all if `name` is empty, and return whether no column is red.

    Unless the output is JSON, also say whether a dictionary is outdated, and what to do next.
    """
    from murmur.commands.table import show_check

    settings = load_settings(directory)
    fits = True
    for study, path in settings.studies.items():
        if name in ("", study):
            fits = show_check(path, as_json=as_json) and fits
            if not as_json:
                _note_new_dictionary(settings, study, path)
    if not as_json:
        out.print(_next_step(directory, fits=fits), soft_wrap=True)
    return fits


def _next_step(directory: Path, *, fits: bool) -> str:
    from murmur.clients.agent.process import agent_pid

    if not fits:
        check_command = shell_command("murmur", "client", "check", dir=directory)
        return (
            "The site can't take part in analyses that need a red column, but may join for the others. Correct the "
            f"table or map.toml, then: {check_command}"
        )
    join_command = shell_command("murmur", "client", "join", dir=directory)
    return "The agent is already running." if agent_pid(directory) else f"Next: {join_command}"


def _note_new_dictionary(settings: Settings, name: str, path: Path) -> None:
    """Print a note if the coordinator has another dictionary than the one next to the map.toml at `path`."""
    from murmur.tables.study import load_study

    try:
        newest = _download_dictionary(settings, name, tries=1)
    except Unavailable:
        return out.print("the coordinator can't be reached: whether this dictionary is in force is not known")
    except MurmurError as error:
        return out.print(plain(error.detail), soft_wrap=True)
    if newest.sha256 != load_study(path.parent / DICTIONARY_FILE).sha256:
        map_command = shell_command("murmur", "client", "map", study=name, dir=settings.directory)
        out.print(f"the study has a new dictionary: {map_command}", soft_wrap=True)


def _choose_study(settings: Settings, name: str) -> tuple[str, Path]:
    """Return a study's name and the path of its map.toml. An empty `name` means the client's only study."""
    studies = settings.studies
    if not name and len(studies) == 1:
        return next(iter(studies.items()))
    if name not in studies:
        study_names = ", ".join(studies) or "none: add one with --study NAME --table FILE"
        raise OperatorError(f"name the study with --study; {settings.directory / FILE} has {study_names}")
    return name, studies[name]


@contextmanager
def recorded_link(settings: Settings) -> Generator[Link]:
    """Open a connection to the coordinator whose requests appear in the site's record."""
    from murmur.clients.agent.coordinator_api import Link
    from murmur.clients.site.record import FILE as RECORD
    from murmur.clients.site.record import Record

    link = Link.of_site(settings)
    record = Record(settings.directory / RECORD)
    link.before_sending = record.outgoing.add

    try:
        yield link
    finally:
        link.close()
        record.close()


def _download_dictionary(settings: Settings, name: str, *, tries: int = 5) -> Study:
    """Download a study's current dictionary, and validate it like a file."""
    from murmur.tables.study import read_study

    with recorded_link(settings) as link:
        return read_study(link.study(name, tries=tries).values, name)


def _write_dictionary(folder: Path, study: Study) -> list[str]:
    """Write study.toml unless it is current, and return lines that say how it differs from the one it replaces."""
    from murmur.tables.study import follow_dictionary, load_study, study_text

    path = folder / DICTIONARY_FILE
    notes: list[str] = []
    if path.exists():
        previous = load_study(path)
        if previous.sha256 == study.sha256:
            return []
        changed = [name for name, column in study.columns.items() if previous.columns.get(name) != column]
        removed = [name for name in previous.columns if name not in study.columns]
        notes.append(f"accepted a new dictionary; new or changed: {plain(', '.join(changed) or 'none')}")
        if removed:
            notes.append(f"no longer needed: {plain(', '.join(removed))}")
        if (folder / MAP_FILE).exists():
            follow_dictionary(folder / MAP_FILE, previous, study)

    path.write_text(study_text(study), encoding="utf-8")
    return notes


def _ask_for_units(study: Study, suggestion: Suggestion) -> None:
    """Ask for the units that the table does not determine, and update `suggestion`."""
    for name, source in suggestion.columns.items():
        column = study.columns[name]
        if name in suggestion.doubts and column.unit:
            question = f"unit of {source.from_ or name!r} in your table"
            unit = typer.prompt(question, default=source.unit or column.unit, type=str).strip()
            suggestion.columns[name] = source.model_copy(update={"unit": unit})
            del suggestion.doubts[name]


def _show_mapping(path: Path, study: Study, mapping: Mapping, suggestion: Suggestion) -> None:
    rows: list[list[str]] = []
    for name in study.columns:
        source = mapping.source(name)
        name_in_table = (source.from_ or name) if name in mapping.columns else ""
        codes = ", ".join(f"{site_code} = {study_code}" for site_code, study_code in source.values.items())
        rows.append([name, name_in_table, source.unit, codes, suggestion.question(name)])
    print_table(plain(path), ["column", "in your table", "unit", "codes", "to decide"], rows)


def check_table(table: str) -> None:
    """Raise OperatorError unless `table` is an existing file or the URL of a database."""
    if not table:
        raise OperatorError("name your table with --table")
    if "://" not in table and not Path(table).expanduser().is_file():
        raise OperatorError(f"there is no file {table} (looked in {Path.cwd()})")


def _absolute_table(table: str) -> str:
    return table if "://" in table else str(Path(table).expanduser().absolute())
