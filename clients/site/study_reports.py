"""The site's studies on its own page: where its table has each column, and whether that fits."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from murmur.protocol.errors import MurmurError
from murmur.protocol.system import toml
from murmur.protocol.system.files import whole_file
from murmur.tables.study import Study, change_mapping, load_mapping, load_study, read_study, study_text
from murmur.web.text.language import Spoken

from ..agent.coordinator_api import Link
from ..agent.studies import SiteStudies

LEVELS = Spoken({"green": ("Fits", "ok"), "yellow": ("Look at it", "warn"), "red": ("Does not fit", "bad")})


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
    """mapping: path of map.toml. problem: why there are no columns."""

    name: str
    mapping: str
    table: str = ""
    problem: str = ""
    columns: list[MappedColumn] = field(default_factory=list[MappedColumn])


@dataclass(frozen=True, slots=True)
class Offer:
    """A dictionary that the site has not accepted. changes: each key with its old and its new value."""

    study: Study
    changes: list[tuple[str, str, str]]


def offer(name: str, path: Path, link: Link | None) -> Offer | None:
    """The study's current dictionary, if it differs from the accepted one and the coordinator answers."""
    if link is None or link.trouble:
        return None
    try:
        accepted = load_study(Path(load_mapping(path).study))
        newest = read_study(link.study(name, tries=1).values, name)
    except MurmurError:  # the page shows problems of the connection and the mapping elsewhere
        return None
    old = _entries(accepted, newest)
    new = _entries(newest, accepted)
    keys = [key for key in old | new if old.get(key) != new.get(key)]
    changes = [(key, old.get(key, ""), new.get(key, "")) for key in keys]
    return Offer(newest, changes) if newest.sha256 != accepted.sha256 else None


def _entries(study: Study, other: Study) -> dict[str, str]:
    """A dictionary's values by key. A column that the other one lacks is one entry."""
    values = study.values
    columns = values.pop("columns")
    common = toml.flat({name: column for name, column in columns.items() if name in other.columns})
    own = ((name, column) for name, column in columns.items() if name not in other.columns)
    return {key: toml.value(value) for key, value in (*((f"[{k}]", v) for k, v in values.items()), *common, *own)}


def accept(path: Path, study: Study) -> None:
    """Replace the accepted dictionary, and remove the mappings of columns that it no longer has."""
    mapping = load_mapping(path)
    with whole_file(Path(mapping.study)) as file:
        file.write(study_text(study).encode())
    if mapping.columns.keys() - study.columns.keys():
        kept = {
            n: s.model_dump(by_alias=True, exclude_defaults=True)
            for n, s in mapping.columns.items()
            if n in study.columns
        }
        change_mapping(path, {"columns": kept})


def reports(maps: dict[str, Path], studies: SiteStudies) -> list[StudyReport]:
    """One for each study. Reads a table that has changed, which may take seconds."""
    return [report(name, path, studies) for name, path in maps.items()]


def report(name: str, path: Path, studies: SiteStudies) -> StudyReport:
    """path: of map.toml."""
    found = studies.report(name)
    if found.problem:
        return StudyReport(name=name, mapping=str(path), problem=found.problem)
    try:
        mapping = load_mapping(path)
        dictionary = load_study(Path(mapping.study))
    except MurmurError as error:
        return StudyReport(name=name, mapping=str(path), problem=error.detail)
    columns: list[MappedColumn] = []
    for column, about in dictionary.columns.items():
        source = mapping.source(column)
        (level, message) = found.columns.get(column, ("red", ""))
        codes = ", ".join(f"{theirs} = {ours}" for theirs, ours in source.values.items())
        columns.append(
            MappedColumn(
                name=column,
                source_name=mapping.name_in_table(column),
                unit=source.unit or about.unit,
                codes=codes,
                status=LEVELS[level],
                message=message,
            )
        )
    return StudyReport(name=name, mapping=str(path), table=Path(mapping.table).name, columns=columns)
