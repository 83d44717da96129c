"""`study.toml`, the dictionary that all sites share, and `map.toml`, where one site's table has the columns."""

from __future__ import annotations

import re
from collections.abc import Mapping as Dict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.protocol.studies import dictionary_sha256
from murmur.protocol.system import toml
from murmur.protocol.system.files import whole_file

from .columns import Column, Source
from .files.database import is_database
from .read import Format, Table, places, read_table
from .redcap_export import select
from .units import conversion, in_name
from .values import Value, category_codes, convert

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
    differences: Literal["pad", "log"] = Field(
        default="log", description="If two results would differ by too few people: leave out more, or only log it"
    )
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
    rows: Literal["", "joined", "all"] = Field(default="", description="Of a REDCap export: one per record, or all")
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


def make_study(name: str, columns: Dict[str, Column], outcome: str = "", person: str = "") -> Study:
    """A new study of these columns; raises OperatorError for what doesn't fit together."""
    values = {"name": name, "outcome": outcome, "person": person, "differences": "pad", "columns": columns}
    return _checked(values, Study, "the study")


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
    return found.model_copy(update={name: str(path.parent / value) for name, value in files.items()})


def change_mapping(path: Path, changes: Dict[str, Any]) -> None:
    """Replace top-level keys of map.toml, atomically. Raises OperatorError, and writes nothing, if they are invalid."""
    mapping = _checked({**toml.read(path, missing=f"there is no mapping {path}"), **changes}, Mapping, path.name)
    with whole_file(path, mode=path.stat().st_mode & 0o777) as file:
        file.write(mapping_text(mapping, {}).encode())


def confirm(path: Path, names: Sequence[str] = ()) -> list[str]:
    """Record in map.toml that a person has checked these columns, or all that were guessed. Returns their names."""
    mapping = load_mapping(path)
    columns = mapping.columns
    if mapping.study and {*names} - {*columns}:  # a mapping lists only differences
        columns = columns | {
            name: mapping.source(name) for name in load_study(Path(mapping.study)).columns if name in names
        }
    if unknown := [name for name in names if name not in columns]:
        raise OperatorError(f"{path.name} has no column {unknown[0]!r}; it has {', '.join(columns) or 'none'}")
    names = [*names] or [name for name, source in columns.items() if source.guess]
    if names:
        change_mapping(path, {"columns": columns | {name: confirmed(columns[name]) for name in names}})
    return names


def confirmed(source: Source) -> Source:
    return source.model_copy(update={"guess": "", "confirmed": True})


def _load(path: Path, model: type[Model], missing: str) -> Model:
    return _checked(toml.read(path, missing=missing.format(path)), model, path.name)


def _checked(values: Dict[str, Any], model: type[Model], what: str) -> Model:
    try:
        return model.model_validate(values)
    except ValidationError as error:
        raise OperatorError(f"{what}: " + "; ".join(map(str, mistakes(error, model)))) from None


def read_columns(table: Path | str, mapping: Mapping, names: Sequence[str]) -> Table:
    """These columns of a site's table as text, by the study's names. table: path, or URL of a database."""
    headers = [*dict.fromkeys(map(mapping.name_in_table, names))]
    return select_columns(read_table(table, headers, mapping.format, whole=True), mapping, names)


def select_columns(whole: Table, mapping: Mapping, names: Sequence[str]) -> Table:
    """The same, from a table with all of its columns."""
    keys = [*whole.columns]
    headers = {name: mapping.name_in_table(name) for name in names}
    file = Path("the table" if is_database(mapping.table) or not mapping.table else mapping.table)
    at = places(file, whole.there, [*headers.values()])
    joined = mapping.rows == "joined" or (not mapping.rows and any(one.pick for one in mapping.columns.values()))
    sources = {name: (keys[at[header]], mapping.source(name)) for name, header in headers.items()}
    return select(whole, sources, "joined" if joined else mapping.rows)


def check_units(units: Dict[str, str], name: str, column: Column, source: Source) -> None:
    """Raise OperatorError if a row of `units`, or the column's name, contradicts the study and the mapping."""
    mapped = source.unit or column.unit
    about = f"{name} {column.label}"
    named = in_name(source.from_)
    is_unit = "/" in named or conversion(named, mapped, about)  # "(a)" or "(m)" may mean something else
    unit = units.get(name) or (named if source.times == 1 and is_unit else "")
    if unit and mapped and not ((change := conversion(unit, mapped, about)) and change.is_identity):
        raise OperatorError(f"{name}: the table states {unit}, not {mapped}: set unit = {unit!r} in map.toml")


def check_labels(labels: Dict[str, str], name: str, column: Column, source: Source) -> None:
    """Raise OperatorError if the file labels a code as another category than the one that it would become."""
    categories = category_codes(column)
    for code, label in labels.items():
        meant = categories.get(label)
        read = categories.get(code)
        if meant and read and meant != read and code not in source.values and not label.strip().isdigit():
            remedy = toml.value({code: meant})
            raise OperatorError(
                f"{name}: in the file, {code} means {label!r}, unlike in the study: set values = {remedy}"
            )


def column_values(table: Table, name: str, column: Column, source: Source) -> list[Value]:
    """One column in the study's unit and codes. Raises OperatorError for the first wrong value."""
    if name in table.refusals:
        raise OperatorError(f"{name}: {table.refusals[name]}")
    check_units(table.units, name, column, source)
    check_labels(table.labels.get(name, {}), name, column, source)
    return convert(name, column, table.columns[name], table.picked.get(name, table.rows), source)


def values(table: Table, study: Study, mapping: Mapping) -> dict[str, list[Value]]:
    """The values of a table's columns in the study's units and codes; raises OperatorError for the first wrong one."""
    return {name: column_values(table, name, study.columns[name], mapping.source(name)) for name in table.columns}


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
