"""`study.toml`, the dictionary that all sites share, and `map.toml`, where one site's table has the columns."""

import re
import unicodedata
from collections.abc import Generator, Sequence
from collections.abc import Mapping as Dict
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.protocol.studies import dictionary_sha256
from murmur.protocol.system import toml
from murmur.protocol.system.files import whole_file

from .codes_or_labels import check_one_reading
from .columns import Column, Source
from .files.database import is_database
from .read import Format, Table, column_positions, read_table
from .redcap_export import select_with_redcap_rules
from .units import find_conversion, unit_in_name
from .values import Codes, Value, category_codes, convert

ROLES = ("outcome", "time", "event", "person")  # keys of a study that name a column


class Study(BaseModel):
    """A study's dictionary: what each column means at every site."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(description="Lowercase letters, digits and hyphens")
    outcome: str = Field(default="", description="The column that models predict")
    time: str = Field(default="", description="Time until the event or the end of observation")
    event: str = Field(default="", description="Whether the event happened")
    person: str = Field(default="", description="A column that identifies people; it never leaves the site")
    # None pads too. It keeps the hash of a dictionary without the key apart from that of one with "pad".
    differences: Literal["pad", "log"] | None = Field(
        default=None, description="If two results would differ by too few people: leave out more, or only log it"
    )
    columns: dict[str, Column] = Field(min_length=1)

    @model_validator(mode="after")
    def _check(self) -> Study:
        if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", self.name):
            raise ValueError(f"the name is {self.name!r}: use up to 63 lowercase letters, digits and hyphens")
        if "" in self.columns:
            raise ValueError("a column has no name")
        for role in ROLES:
            name = getattr(self, role)
            if name and name not in self.columns:
                raise ValueError(f"{role} is {name!r}, which is not a column; the study has {', '.join(self.columns)}")
        return self

    @property
    def pads(self) -> bool:
        return self.differences != "log"

    @property
    def values(self) -> dict[str, Any]:
        """The study as JSON values, without defaults."""
        return self.model_dump(mode="json", exclude_defaults=True)

    @property
    def sha256(self) -> str:
        """The hash of the study's content. Comments, spaces and the order of columns don't change it."""
        return dictionary_sha256(self.values)

    def part(self, names: Sequence[str]) -> Study:
        """Return the study with these columns only. A role whose column is left out is cleared."""
        cleared_roles = {role: "" for role in ROLES if getattr(self, role) not in names}
        columns = {name: self.columns[name] for name in names}
        return self.model_copy(update={**cleared_roles, "columns": columns})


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
        """Return what the table calls one of the study's columns."""
        return self.source(column).from_ or column

    def source(self, column: str) -> Source:
        """Return the settings of one of the study's columns, or the defaults if the mapping doesn't list it."""
        return self.columns.get(column, Source())


def make_study(name: str, columns: Dict[str, Column], outcome: str = "", person: str = "") -> Study:
    """Return a new study of these columns. Raises OperatorError if the arguments don't fit together."""
    values = {"name": name, "outcome": outcome, "person": person, "differences": "pad", "columns": columns}
    return _validate(values, Study, "the study")


def study_name(text: str) -> str:
    """Return a valid name for a study from the name of its file or folder: "Heart_2024" gives "heart-2024"."""
    unaccented = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
    words = re.findall(r"[a-z0-9]+", unaccented.lower())
    return "-".join(words)[:63] or "study"


def load_study(path: Path) -> Study:
    """Read study.toml; raises OperatorError that names each wrong key."""
    return _load(path, Study, "there is no study {}: `murmur study new` creates one")


def read_study(values: Dict[str, Any], name: str) -> Study:
    """Validate a study's dictionary that came from elsewhere. Raises OperatorError that names each wrong key."""
    return _validate(values, Study, f"the dictionary of {name}")


def load_mapping(path: Path) -> Mapping:
    """Read map.toml, with its paths resolved against its folder. Raises OperatorError that names each wrong key."""
    mapping = _load(path, Mapping, "there is no mapping {}")
    resolved_paths = dict[str, str]()
    for key, location in (("study", mapping.study), ("table", mapping.table)):
        if location and not is_database(location):
            resolved_paths[key] = str(path.parent / location)
    return mapping.model_copy(update=resolved_paths)


def load_mapping_and_dictionary(path: Path) -> tuple[Mapping, Study]:
    """Read map.toml and the study.toml that it names. Raises OperatorError if it names no study or no table."""
    mapping = load_mapping(path)
    if not mapping.table or not mapping.study:
        raise OperatorError(f"{path} needs the paths study = … and table = …, above [columns]")
    return mapping, load_study(Path(mapping.study))


def change_mapping(path: Path, changes: Dict[str, Any]) -> None:
    """Replace top-level keys of map.toml, atomically. Raises OperatorError, and writes nothing, if they are invalid."""
    current_values = toml.read(path, missing=f"there is no mapping {path}")
    mapping = _validate({**current_values, **changes}, Mapping, path.name)
    permissions = path.stat().st_mode & 0o777
    with whole_file(path, mode=permissions) as file:
        file.write(mapping_text(mapping, {}).encode())


def follow_dictionary(path: Path, accepted: Study, study: Study) -> None:
    """Change map.toml so that its table means the same under a new dictionary, without the columns that are gone.

    A column without a unit of its own is in the old one. If that was mmol/L and changes, it gets `unit = "mmol/L"`.
    If a label has moved to another code, a person must check the column again.
    """
    mapping = load_mapping(path)
    sources = {name: source for name, source in mapping.columns.items() if name in study.columns}
    for name, old_column in accepted.columns.items():
        if name not in study.columns:
            continue
        source = mapping.source(name)
        if changes := _changes_to_follow(source, old_column, study.columns[name]):
            sources[name] = source.model_copy(update=changes)

    if sources != mapping.columns:
        change_mapping(path, {"columns": sources})


def _changes_to_follow(source: Source, old: Column, new: Column) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    if old.unit not in ("", new.unit):
        changes["unit"] = source.unit or old.unit
        if source.times != 1:
            changes |= {"confirmed": False, "guess": f"the factor {source.times:g} was for {old.unit}"}

    code_by_label = {label: code for code, label in new.labels.items()}
    if moved := [label for code, label in old.labels.items() if code_by_label.get(label, code) != code]:
        changes |= {"confirmed": False, "guess": f"the study now has other codes for {', '.join(moved)}"}
    return changes


def change_column(path: Path, name: str, changes: Dict[str, Any]) -> None:
    """Set keys of one column in study.toml."""
    with _editing(path) as document:
        document["columns"][name].update(changes)


def put_column(path: Path, name: str, column: Column) -> None:
    """Add a column to study.toml, or replace it."""
    import tomlkit

    with _editing(path) as document:
        document["columns"][name] = tomlkit.value(toml.value(column.model_dump(mode="json", exclude_defaults=True)))


def change_person(path: Path, name: str) -> None:
    """Make a column of the tables the one that identifies people in study.toml."""
    put_column(path, name, Column(type="text"))
    with _editing(path) as document:
        document["person"] = name


def remove_person(path: Path) -> None:
    """Record in study.toml that no column identifies people."""
    with _editing(path) as document:
        del document["person"]


@contextmanager
def _editing(path: Path) -> Generator[Any]:
    """Yield study.toml for changes, and save it if it is valid. The rest stays as a person has written it."""
    import tomlkit

    document = tomlkit.parse(toml.decode(path.read_bytes()))
    yield document
    _validate(document.unwrap(), Study, path.name)
    path.write_text(document.as_string(), encoding="utf-8")


def confirm(path: Path, names: Sequence[str] = ()) -> list[str]:
    """Record in map.toml that a person has checked these columns, or all guessed columns if there are no names.

    Returns:
        The names of the confirmed columns.

    Raises:
        OperatorError: A name is neither in the mapping nor in its study.
    """
    mapping = load_mapping(path)
    sources = mapping.columns
    if mapping.study and set(names) - set(sources):  # a mapping lists only the columns that differ from the study
        study = load_study(Path(mapping.study))
        sources = sources | {name: mapping.source(name) for name in study.columns if name in names}
    for name in names:
        if name not in sources:
            raise OperatorError(f"{path.name} has no column {name!r}; it has {', '.join(sources) or 'none'}")

    names = list(names) or [name for name, source in sources.items() if source.guess]
    if names:
        confirmed_sources = {name: mark_confirmed(sources[name]) for name in names}
        change_mapping(path, {"columns": sources | confirmed_sources})
    return names


def mark_confirmed(source: Source) -> Source:
    """Return a copy of a column's settings that is marked as checked by a person, and no longer as a guess."""
    return source.model_copy(update={"guess": "", "confirmed": True})


def _load[Model: BaseModel](path: Path, model: type[Model], missing_message: str) -> Model:
    return _validate(toml.read(path, missing=missing_message.format(path)), model, path.name)


def _validate[Model: BaseModel](values: Dict[str, Any], model: type[Model], subject: str) -> Model:
    try:
        return model.model_validate(values)
    except ValidationError as error:
        raise OperatorError(f"{subject}: " + "; ".join(map(str, mistakes(error, model)))) from None


def read_columns(table: Path | str, mapping: Mapping, names: Sequence[str]) -> Table:
    """Read these columns of a site's table as text, by the study's names. `table` is a path or a database's URL."""
    table_names = list(dict.fromkeys(map(mapping.name_in_table, names)))
    whole = read_table(table, table_names, mapping.format, whole=True)
    return select_columns(whole, mapping, names)


def select_columns(whole: Table, mapping: Mapping, names: Sequence[str]) -> Table:
    """Return the study's columns `names` from a site's whole table, as text and by the study's names.

    The mapping's rules for a REDCap export are applied. Raises OperatorError if a column is missing or repeated.
    """
    table_names = {name: mapping.name_in_table(name) for name in names}
    is_file = mapping.table and not is_database(mapping.table)
    path_in_messages = Path(mapping.table if is_file else "the table")
    positions = column_positions(path_in_messages, whole.header_names, list(table_names.values()))

    keys = list(whole.columns)
    sources = {name: (keys[positions[table_name]], mapping.source(name)) for name, table_name in table_names.items()}

    row_mode = mapping.rows
    if not row_mode and any(source.pick for source in mapping.columns.values()):
        row_mode = "joined"  # picking one of a record's values implies one row per record
    return select_with_redcap_rules(whole, sources, row_mode)


def check_units(units: Dict[str, str], name: str, column: Column, source: Source) -> None:
    """Raise OperatorError if the table states another unit for a column than the mapping, or else the study, does.

    A table states a unit in a row below the names, which `units` has by column, or in the column's name, as in
    `Weight (lb)`. The name is ignored if the site has set its own factor.
    """
    mapped_unit = source.unit or column.unit
    # The name and label identify the substance, for conversions between mass and moles.
    description = f"{name} {column.label}"

    header_unit = unit_in_name(source.from_)
    # In a name, "(a)" or "(m)" may mean something else than a unit.
    is_plausible = "/" in header_unit or find_conversion(header_unit, mapped_unit, description)
    table_unit = units.get(name)
    if not table_unit and source.times == 1 and is_plausible:
        table_unit = header_unit
    if not table_unit or not mapped_unit:
        return

    conversion = find_conversion(table_unit, mapped_unit, description)
    if not conversion or not conversion.is_identity:
        raise OperatorError(
            f"{name}: the table states {table_unit}, not {mapped_unit}: set unit = {table_unit!r} in map.toml"
        )


def check_labels(labels: Dict[str, str], name: str, column: Column, source: Source) -> None:
    """Raise OperatorError if the file labels a code as another category than the one that it would become."""
    categories = category_codes(column)
    study_labels = Codes({label: code for code, label in column.labels.items()})
    corrections: dict[str, str] = {}
    for code, label in labels.items():
        by_label = study_labels.get(label) or categories.get(label)
        by_code = categories.get(code)
        disagree = by_code not in (None, by_label) and column.labels.get(str(by_code)) != label
        if by_label and disagree and code not in source.values:
            corrections[code] = by_label

    if corrections:
        code = next(iter(corrections))
        remedy = toml.value(source.values | corrections)
        raise OperatorError(
            f"{name}: in the file, {code} means {labels[code]!r}, unlike in the study: set values = {remedy}"
        )


def column_values(table: Table, name: str, column: Column, source: Source) -> list[Value]:
    """Return one column's values in the study's unit and codes. Raises OperatorError for the first wrong value."""
    if name in table.refusals:
        raise OperatorError(f"{name}: {table.refusals[name]}")
    check_units(table.units, name, column, source)
    file_labels = table.labels.get(name, {})
    check_labels(file_labels, name, column, source)
    check_one_reading(name, column, source, table.columns[name], file_labels)
    row_numbers = table.joined_row_numbers.get(name, table.rows)
    return convert(name, column, table.columns[name], row_numbers, source)


def values(table: Table, study: Study, mapping: Mapping) -> dict[str, list[Value]]:
    """Return each column's values in the study's unit and codes. Raises OperatorError for the first wrong value."""
    return {name: column_values(table, name, study.columns[name], mapping.source(name)) for name in table.columns}


def study_text(study: Study) -> str:
    """Return the text of study.toml, with a line for each column."""
    values = study.model_dump(mode="json", exclude_defaults=True)
    columns = values.pop("columns")
    return toml.document(values) + "\n" + _columns_text({name: columns[name] for name in study.columns}, {})


def mapping_text(mapping: Mapping, doubts: Dict[str, str]) -> str:
    """Return the text of map.toml, with a line for each column and its doubt, if any, as a comment above it."""
    values = mapping.model_dump(mode="json", exclude_defaults=True, by_alias=True)
    columns = {name: {} for name in doubts} | values.pop("columns", {})
    return toml.document(values) + "\n" + _columns_text(columns, doubts)


def _columns_text(columns: Dict[str, Any], doubts: Dict[str, str]) -> str:
    lines = ["[columns]"]
    for name, settings in columns.items():
        if name in doubts:
            lines.append(f"# {name}: {doubts[name]}")
        if settings or name not in doubts:  # a column with nothing but a doubt stays unmapped
            lines.append(f"{toml.key(name)} = {toml.value(settings)}")
    return "\n".join(lines) + "\n"
