"""The site's studies on its own page: where its table has each column, and whether that fits."""

from dataclasses import dataclass, field
from pathlib import Path

from murmur.protocol.errors import MurmurError
from murmur.protocol.system import toml
from murmur.protocol.system.files import whole_file
from murmur.tables.study import Study, follow_dictionary, load_mapping, load_study, read_study, study_text
from murmur.web.text.form_errors import with_mapping_labels
from murmur.web.text.language import TranslatedLabels

from ..agent.coordinator_api import Link
from ..agent.studies import SiteStudies

LEVELS = TranslatedLabels({"green": ("Fits", "ok"), "yellow": ("Look at it", "warn"), "red": ("Does not fit", "bad")})


@dataclass(frozen=True, kw_only=True, slots=True)
class MappedColumn:
    """How a site's table provides one column of a study. `message` may quote the table, so it stays at the site."""

    name: str
    source_name: str
    unit: str
    codes: str
    status: tuple[str, str]  # word and tone
    message: str


@dataclass(frozen=True, kw_only=True, slots=True)
class StudyReport:
    """How a site's table provides a study's columns.

    Attributes:
        name: The study's name.
        mapping: The path of its map.toml.
        table: The name of the table's file.
        problem: Why there are no columns, or empty.
        columns: One for each column of the study's dictionary.
    """

    name: str
    mapping: str
    table: str = ""
    problem: str = ""
    columns: list[MappedColumn] = field(default_factory=list[MappedColumn])


@dataclass(frozen=True, slots=True)
class Offer:
    """A dictionary that the site has not accepted.

    Attributes:
        study: The new dictionary.
        changes: Each key that differs from the accepted dictionary, with its old and its new value.
    """

    study: Study
    changes: list[tuple[str, str, str]]


def offer(name: str, path: Path, link: Link | None) -> Offer | None:
    """Return the coordinator's dictionary of a study with its changes, if it differs from the accepted one.

    `path` is the study's map.toml. The result is also None if the coordinator or the site's files can't be read.
    """
    if link is None or link.trouble:
        return None
    try:
        accepted = load_study(Path(load_mapping(path).study))
        newest = read_study(link.study(name, tries=1).values, name)
    except MurmurError:  # the page shows problems of the connection and the mapping elsewhere
        return None

    old = _comparable_entries(accepted, newest)
    new = _comparable_entries(newest, accepted)
    changed_keys = [key for key in old | new if old.get(key) != new.get(key)]
    changes = [(key, old.get(key, ""), new.get(key, "")) for key in changed_keys]
    return Offer(newest, changes) if newest.sha256 != accepted.sha256 else None


def _comparable_entries(study: Study, other: Study) -> dict[str, str]:
    """Return a dictionary's values as TOML text by key, for comparing it with `other`.

    A column that both have gets an entry for each of its settings. A column that `other` lacks is one entry.
    """
    values = study.values
    columns = values.pop("columns")
    study_settings = [(f"[{key}]", value) for key, value in values.items()]
    shared_columns = toml.flat({name: column for name, column in columns.items() if name in other.columns})
    extra_columns = [(name, column) for name, column in columns.items() if name not in other.columns]
    return {key: toml.value(value) for key, value in (*study_settings, *shared_columns, *extra_columns)}


def accept(path: Path, study: Study) -> None:
    """Replace the accepted dictionary of the map.toml at `path`."""
    dictionary = Path(load_mapping(path).study)
    follow_dictionary(path, load_study(dictionary), study)
    with whole_file(dictionary) as file:
        file.write(study_text(study).encode())


def reports(maps: dict[str, Path], studies: SiteStudies) -> list[StudyReport]:
    """Return a report for each study's map.toml. Reading a table that has changed may take seconds."""
    return [report(name, path, studies) for name, path in maps.items()]


def report(name: str, path: Path, studies: SiteStudies) -> StudyReport:
    """Return how the site's table provides each column of a study, and whether it fits the dictionary.

    `path` is the study's map.toml. If a file can't be read, the report has only that problem.
    """
    # The agent's check of the table. It has a level (green, yellow or red) and a message for each column.
    table_check = studies.report(name)
    if table_check.problem:
        return StudyReport(name=name, mapping=str(path), problem=table_check.problem)
    try:
        mapping = load_mapping(path)
        dictionary = load_study(Path(mapping.study))
    except MurmurError as error:
        return StudyReport(name=name, mapping=str(path), problem=error.detail)

    columns: list[MappedColumn] = []
    for column, definition in dictionary.columns.items():
        source = mapping.source(column)
        level, message = table_check.columns.get(column, ("red", ""))
        codes = ", ".join(f"{table_code} = {study_value}" for table_code, study_value in source.values.items())
        columns.append(
            MappedColumn(
                name=column,
                source_name=mapping.name_in_table(column),
                unit=source.unit or definition.unit,
                codes=codes,
                status=LEVELS[level],
                message=with_mapping_labels(message),
            )
        )
    return StudyReport(name=name, mapping=str(path), table=Path(mapping.table).name, columns=columns)
