"""The form on the site's own page that edits a study's map.toml. It can't change which table is read."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from starlette.datastructures import FormData

from murmur.protocol.arguments import value_of
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadRequest, Conflict, OperatorError
from murmur.tables.columns import Column, Source
from murmur.tables.grid import clean, find
from murmur.tables.study import Mapping, Study, change_mapping, load_mapping, load_study
from murmur.tables.suggest import propose
from murmur.tables.values import Codes, convert
from murmur.web.text.form_errors import with_mapping_labels
from murmur.web.text.language import _

MOST_CODES = 64  # distinct values of a table's column that the form checks
EXAMPLES = 4  # distinct values that it shows


@dataclass(frozen=True, kw_only=True, slots=True)
class ColumnField:
    """The form's section for one of the study's columns.

    Attributes:
        name: The column's name in the study's dictionary.
        column: Its definition there.
        source: How the site's table provides it, as saved or as suggested.
        there: The name of the matching column in the site's table, or empty.
        examples: A few values from that column; none if it identifies people.
        codes: The table's codes, each with the study's value, or with "" if it still needs one.
        obvious: Those of them that mean this without a replacement.
        suggested: Whether `source` is a suggestion that has not been saved.
        doubt: What a person should check about the suggestion.
    """

    name: str
    column: Column
    source: Source
    there: str
    examples: list[str]
    codes: dict[str, str]
    obvious: dict[str, str]
    suggested: bool
    doubt: str


@dataclass(frozen=True, kw_only=True, slots=True)
class MappingForm:
    """The content of the form.

    Attributes:
        digest: Identifies the versions of the mapping and the dictionary that the form shows.
        sheet: The mapping's `sheet` setting.
        rows: The mapping's `rows` setting.
        names: The names of the columns in the site's table.
        fields: One section for each of the study's columns.
    """

    digest: str
    sheet: str
    rows: str
    names: list[str]
    fields: list[ColumnField]


def mapping_form(path: Path) -> MappingForm:
    """Return the form for the map.toml at `path`: the saved mapping, with suggestions for the columns that it lacks.

    Raises:
        OperatorError: The site's table, or one of the study's files, can't be read.
    """
    saved = load_mapping(path)
    study = load_study(Path(saved.study))
    # This reads the site's table. `mapping` is `saved`, perhaps with a sheet and a `rows` setting chosen for it.
    mapping, table, suggestion = propose(study, saved)
    names = [*table.columns]

    fields = list[ColumnField]()
    for name, column in study.columns.items():
        source = suggestion.columns.get(name) or mapping.source(name)
        wanted_name = source.from_ or name
        positions = find(table.header_names, wanted_name)  # also accepts names that are spelled alike
        name_in_table = names[positions[0]] if positions else ""
        distinct_cells = dict.fromkeys(table.columns.get(name_in_table, ()))
        distinct_values = [cell for cell in map(clean, distinct_cells) if cell]
        meanings = _meanings(column, source, distinct_values)
        replacements = Codes(source.values)
        obvious = {code: meaning for code, meaning in meanings.items() if replacements.get(code) is None}
        fields.append(
            ColumnField(
                name=name,
                column=column,
                source=source,
                there=name_in_table,
                examples=distinct_values[:EXAMPLES] if name != study.person else [],
                codes=source.values | obvious,
                obvious=obvious,
                suggested=name in suggestion.columns,
                doubt=with_mapping_labels(suggestion.question(name)),
            )
        )
    return MappingForm(digest=_digest(saved, study), sheet=mapping.sheet, rows=mapping.rows, names=names, fields=fields)


def save_mapping(path: Path, form: FormData) -> None:
    """Write a submitted form to the map.toml at `path`.

    Raises:
        Conflict: The mapping or the dictionary has changed since the form was shown.
        BadRequest: The submitted mapping is invalid.
    """
    saved = load_mapping(path)
    study = load_study(Path(saved.study))

    if form.get("digest") != _digest(saved, study):
        raise Conflict(_("The mapping or the dictionary has changed since you opened the form. Open it again."))

    # A column for which the form names no column of the table gets no entry.
    columns: dict[str, dict[str, Any]] = {}
    for index, name in enumerate(study.columns):
        if form.get(f"{index}.from"):
            columns[name] = _submitted_source(form, index)
            if saved.source(name).confirmed and _is_other_match(saved, name, columns[name]):
                columns[name] |= {"confirmed": False, "guess": "changed since it was checked"}
    changes = {"sheet": str(form.get("sheet", "")), "rows": form.get("rows", saved.rows), "columns": columns}
    try:
        change_mapping(path, changes)
    except OperatorError as error:
        raise BadRequest(error.detail) from None


def _is_other_match(saved: Mapping, name: str, submitted: dict[str, Any]) -> bool:
    """Return whether a column comes from another column of the table, or its values are read in another way."""
    source = saved.source(name)
    is_same_column = find([submitted["from"]], saved.name_in_table(name))
    has_same_unit = submitted.get("unit", "") == source.unit and value_of(submitted.get("times", "1")) == source.times
    return not (is_same_column and has_same_unit) or submitted["values"] != source.values


def _submitted_source(form: FormData, index: int) -> dict[str, Any]:
    """Return the map.toml entry of the study's column at `index`, from the form's fields called "<index>.<key>"."""

    def texts(key: str) -> list[str]:
        return [str(text).strip() for text in form.getlist(f"{index}.{key}")]

    source: dict[str, Any] = {}
    # "guess" is what Murmur guessed about the column. It causes a warning until a person confirms the entry.
    if texts("confirmed"):
        source["confirmed"] = True
    else:
        source["guess"] = "".join(texts("guess"))
    # "from" is the column's name in the table, and "times" a factor to the study's unit. "pick" and "empty_form" say
    # how to read REDCap's repeated values and the checkboxes of its empty forms.
    for key in ("from", "unit", "times", "decimal", "date", "pick", "empty_form"):
        for text in texts(key):
            if text:
                source[key] = text

    # "values" maps the table's codes to the study's values, and "missing" lists the codes that mean "not known".
    replacements = zip(texts("code"), texts("value"), strict=False)
    obvious = dict(zip(texts("obvious_code"), texts("obvious_value"), strict=False))
    source["values"] = {code: value for code, value in replacements if code and value not in ("", obvious.get(code))}
    missing_codes = ";".join(texts("missing")).split(";")
    source["missing"] = [code.strip() for code in missing_codes if code.strip()]
    return source


def _meanings(column: Column, source: Source, distinct_values: Sequence[str]) -> dict[str, str]:
    """Return the category for each code of a table that is not one for missing values; "" if it has none yet."""
    meanings: dict[str, str] = {}
    for code in distinct_values[:MOST_CODES] if column.categories else ():
        try:
            (category,) = convert("", column, [code], [0], source)
        except OperatorError:
            category = ""
        if category is not None:
            meanings[code] = str(category)
    return meanings


def _digest(mapping: Mapping, study: Study) -> str:
    return sha256_hex((mapping.model_dump_json() + study.model_dump_json()).encode())
