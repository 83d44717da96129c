"""`study.toml`, the dictionary that all sites share, and `map.toml`, where one site's table has the columns."""

from __future__ import annotations

import re
from collections.abc import Mapping as Dict
from collections.abc import Sequence
from dataclasses import replace
from math import isclose
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.protocol.studies import dictionary_sha256
from murmur.protocol.system import toml
from murmur.protocol.system.files import whole_file

from .columns import Column, Source
from .database import is_database
from .read import Format, Table, read_table
from .units import factor, in_name
from .values import Value, convert

Model = TypeVar("Model", bound=BaseModel)
ROLES = ("outcome", "time", "event", "person")  # keys of a study that name a column


class Study(BaseModel):
    """A study's dictionary: what each column means at every site."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(description="Lowercase letters, digits and hyphens")
    outcome: str = Field(default="", description="The column that models predict")
    time: str = Field(default="", description="Time until the event or the end of observation")
    event: str = Field(default="", description="Whether the event happened")
    person: str = Field(default="", description="A column that identifies people; it never leaves the site")
    columns: dict[str, Column] = Field(min_length=1)

    @model_validator(mode="after")
    def _check(self) -> Study:
        if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", self.name):
            raise ValueError(f"the name is {self.name!r}: use up to 63 lowercase letters, digits and hyphens")
        if "" in self.columns:
            raise ValueError("a column has no name")
        for role in ROLES:
            if (name := getattr(self, role)) and name not in self.columns:
                raise ValueError(f"{role} is {name!r}, which is not a column; the study has {', '.join(self.columns)}")
        return self

    @property
    def values(self) -> dict[str, Any]:
        """As JSON has it, without defaults."""
        return self.model_dump(mode="json", exclude_defaults=True)

    @property
    def sha256(self) -> str:
        """Of the content: comments, spaces and the order of columns don't change it."""
        return dictionary_sha256(self.values)

    def part(self, names: Sequence[str]) -> Study:
        """The study with these columns only."""
        roles = {role: "" for role in ROLES if getattr(self, role) not in names}
        return self.model_copy(update={**roles, "columns": {name: self.columns[name] for name in names}})


class Mapping(BaseModel):
    """Where a site's own table has the study's columns."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    study: str = Field(default="", description="Path of study.toml, from this file's folder")
    table: str = Field(default="", description="Path of the table, from this file's folder, or URL of a database")
    query: str = Field(default="", description="SQL query, if the table is in a database")
    sheet: str = ""
    encoding: str = ""
    separator: str = ""
    header: bool | None = Field(default=None, description="false if columns have no names but numbers: 1, 2, 3 …")
    columns: dict[str, Source] = {}

    @property
    def format(self) -> Format:
        return Format(
            sheet=self.sheet, encoding=self.encoding, separator=self.separator, header=self.header, query=self.query
        )

    def name_in_table(self, column: str) -> str:
        """What the table calls one of the study's columns."""
        return self.source(column).from_ or column

    def source(self, column: str) -> Source:
        return self.columns.get(column, Source())


def make_study(name: str, columns: Dict[str, Column], outcome: str = "") -> Study:
    """A study of these columns; raises OperatorError for what doesn't fit together."""
    return _checked({"name": name, "outcome": outcome, "columns": columns}, Study, "the study")


def load_study(path: Path) -> Study:
    """Read study.toml; raises OperatorError that names each wrong key."""
    return _load(path, Study, "there is no study {}: `murmur study new` creates one")


def read_study(values: Dict[str, Any], name: str) -> Study:
    """A dictionary that came from elsewhere; raises OperatorError as `load_study`."""
    return _checked(values, Study, f"the dictionary of {name}")


def load_mapping(path: Path) -> Mapping:
    """Read map.toml, with its paths made absolute; raises OperatorError that names each wrong key."""
    found = _load(path, Mapping, "there is no mapping {}")
    files = {name: value for name in ("study", "table") if (value := getattr(found, name)) and not is_database(value)}
    places = {name: str(path.parent / value) for name, value in files.items()}
    return found.model_copy(update=places)


def change_mapping(path: Path, changes: Dict[str, Any]) -> None:
    """Replace top-level keys of map.toml, atomically. Raises OperatorError, and writes nothing, if they are invalid."""
    mapping = _checked({**toml.read(path, missing=f"there is no mapping {path}"), **changes}, Mapping, path.name)
    with whole_file(path, mode=path.stat().st_mode & 0o777) as file:
        file.write(mapping_text(mapping, {}).encode())


def _load(path: Path, model: type[Model], missing: str) -> Model:
    return _checked(toml.read(path, missing=missing.format(path)), model, path.name)


def _checked(values: Dict[str, Any], model: type[Model], what: str) -> Model:
    try:
        return model.model_validate(values)
    except ValidationError as error:
        raise OperatorError(f"{what}: " + "; ".join(map(str, mistakes(error, model)))) from None


def read_columns(table: Path | str, mapping: Mapping, names: Sequence[str]) -> Table:
    """These columns of a site's table as text, by the study's names. table: path, or URL of a database."""
    named = {name: mapping.name_in_table(name) for name in names}
    found = read_table(table, [*dict.fromkeys(named.values())], mapping.format)
    return replace(
        found,
        columns={name: found.columns[there] for name, there in named.items()},
        units={name: found.units[there] for name, there in named.items() if there in found.units},
    )


def check_units(units: Dict[str, str], name: str, column: Column, source: Source) -> None:
    """Raise OperatorError if a row of `units`, or the column's name, contradicts the study and the mapping."""
    said, about = source.unit or column.unit, f"{name} {column.label}"
    named = in_name(source.from_)
    is_unit = "/" in named or factor(named, said, about)  # "(a)" or "(m)" may mean something else
    unit = units.get(name) or (named if source.times == 1 and is_unit else "")
    if unit and said and not isclose(factor(unit, said, about) or 0, 1):
        raise OperatorError(f"{name}: the table states {unit}, not {said}: set unit = {unit!r} in map.toml")


def values(table: Table, study: Study, mapping: Mapping) -> dict[str, list[Value]]:
    """The values of a table's columns in the study's units and codes; raises OperatorError for the first wrong one."""
    for name in table.columns:
        check_units(table.units, name, study.columns[name], mapping.source(name))
    return {
        name: convert(name, study.columns[name], cells, table.rows, mapping.source(name))
        for name, cells in table.columns.items()
    }


def study_text(study: Study) -> str:
    """study.toml with a line for each column."""
    values = study.model_dump(mode="json", exclude_defaults=True)
    columns = values.pop("columns")
    return toml.document(values) + "\n" + _columns_text({name: columns[name] for name in study.columns}, {})


def mapping_text(mapping: Mapping, doubts: Dict[str, str]) -> str:
    """map.toml with a line for each column, and above it what a person has to decide."""
    values = mapping.model_dump(mode="json", exclude_defaults=True, by_alias=True)
    columns = {name: {} for name in doubts} | values.pop("columns", {})
    return toml.document(values) + "\n" + _columns_text(columns, doubts)


def _columns_text(columns: Dict[str, Any], doubts: Dict[str, str]) -> str:
    lines = ["[columns]"]
    for name, about in columns.items():
        lines += [f"# {name}: {doubts[name]}"] if name in doubts else []
        lines += [f"{toml.key(name)} = {toml.value(about)}"] if about or name not in doubts else []
    return "\n".join(lines) + "\n"
