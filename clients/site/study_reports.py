"""The site's studies on its own page: where its table has each column, and whether that fits."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from murmur.protocol.errors import MurmurError
from murmur.tables.study import load_mapping, load_study
from murmur.web.text.language import Spoken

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
        source, (level, message) = mapping.source(column), found.columns.get(column, ("red", ""))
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
