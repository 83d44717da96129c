"""The form on the site's own page that edits a study's map.toml. It can't change which table is read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from starlette.datastructures import FormData

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadRequest, Conflict, OperatorError
from murmur.tables.columns import Column, Source
from murmur.tables.grid import clean, find
from murmur.tables.study import Mapping, Study, change_mapping, load_mapping, load_study
from murmur.tables.suggest import propose
from murmur.tables.values import convert
from murmur.web.text.language import _

MOST_CODES, EXAMPLES = 64, 4  # of a table's column in the form


@dataclass(frozen=True, kw_only=True, slots=True)
class ColumnField:
    """One of the study's columns. there: the table's column, or empty. codes: the table's, with the study's values."""

    name: str
    column: Column
    source: Source
    there: str
    examples: list[str]
    codes: dict[str, str]
    suggested: bool
    doubt: str


@dataclass(frozen=True, kw_only=True, slots=True)
class MappingForm:
    """digest: of the files that the form shows. names: of the table's columns."""

    digest: str
    sheet: str
    rows: str
    names: list[str]
    fields: list[ColumnField]


def mapping_form(path: Path) -> MappingForm:
    """The saved mapping, with suggestions for what it lacks. Reads the table; raises OperatorError if it can't."""
    saved = load_mapping(path)
    study = load_study(Path(saved.study))
    mapping, table, found = propose(study, saved)
    names = [*table.columns]
    fields = list[ColumnField]()
    for name, column in study.columns.items():
        source = found.columns.get(name) or mapping.source(name)
        there = next((names[at] for at in find(table.there, source.from_ or name)), "")
        distinct = [cell for cell in map(clean, dict.fromkeys(table.columns.get(there, ()))) if cell]
        fields.append(
            ColumnField(
                name=name,
                column=column,
                source=source,
                there=there,
                examples=distinct[:EXAMPLES] if name != study.person else [],
                codes=_codes(column, source, distinct),
                suggested=name in found.columns,
                doubt=found.question(name),
            )
        )
    return MappingForm(digest=_digest(saved, study), sheet=mapping.sheet, rows=mapping.rows, names=names, fields=fields)


def save_mapping(path: Path, form: FormData) -> None:
    """Write a submitted form. Raises Conflict if the files have changed since it was shown, BadRequest if invalid."""
    saved = load_mapping(path)
    study = load_study(Path(saved.study))
    if form.get("digest") != _digest(saved, study):
        raise Conflict(_("The mapping or the dictionary has changed since you opened the form. Open it again."))
    columns = {name: _source(form, n) for n, name in enumerate(study.columns) if form.get(f"{n}.from")}
    try:
        change_mapping(
            path, {"sheet": str(form.get("sheet", "")), "rows": form.get("rows", saved.rows), "columns": columns}
        )
    except OperatorError as error:
        raise BadRequest(error.detail) from None


def _source(form: FormData, n: int) -> dict[str, Any]:
    def texts(key: str) -> list[str]:
        return [str(value).strip() for value in form.getlist(f"{n}.{key}")]

    keys = ("from", "unit", "times", "decimal", "date", "pick", "empty_form")
    return {
        **({"confirmed": True} if texts("confirmed") else {"guess": "".join(texts("guess"))}),
        **{key: text for key in keys for text in texts(key) if text},
        "values": {code: value for code, value in zip(texts("code"), texts("value"), strict=False) if code and value},
        "missing": [code.strip() for text in texts("missing") for code in text.split(";") if code.strip()],
    }


def _codes(column: Column, source: Source, distinct: Sequence[str]) -> dict[str, str]:
    """The saved replacements, and without a value, the codes of a category that are not understood yet."""
    found = dict(source.values)
    for code in distinct[:MOST_CODES] if column.categories else ():
        try:
            convert("", column, [code], [0], source)
        except OperatorError:
            found[code] = ""
    return found


def _digest(mapping: Mapping, study: Study) -> str:
    return sha256_hex((mapping.model_dump_json() + study.model_dump_json()).encode())
