"""A first `map.toml` for a table: which column is which, by names and by values. People check it before use."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping as Lookup
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .check import CLEAR_UNITS, OtherUnit, other_unit
from .columns import YES_NO, Column, Source
from .database import is_database
from .grid import clean, loose
from .read import Table, read_table, sheet_names
from .study import Mapping, Study
from .units import factor, in_name
from .values import MISSING, convert

_WORDS = (  # one set for each meaning: English, German, French, Spanish, Italian
    "age alter âge edad età years",
    "sex gender geschlecht sexe sexo sesso",
    "chol cholesterol cholesterin cholestérol colesterol colesterolo",
    "weight gewicht poids peso",
    "height grösse größe taille altura talla altezza",
    "smoker smoking raucher fumeur fumador fumatore",
    "blood blut sang sangre sangue",
    "pressure druck pression presión pressione",
    "heart herz herzens coeur cardiaque corazón cardíaco cuore cardiaco",
    "rate frequency frequenz fréquence frecuencia frequenza puls pouls pulse pulso polso",
    "maximum max maximal maximale maximaler máximo máxima massimo massima",
    "disease krankheit erkrankung maladie enfermedad malattia",
    "ill sick krank malade enfermo malato diseased",
    "exercise belastung effort esfuerzo sforzo",
    "rest ruhe repos reposo riposo",
    "glucose glukose zucker glucosa glucosio",
    "creatinine kreatinin créatinine creatinina",
    "diabetes diabète diabete",
    "death died tod verstorben décès muerte decesso",
    "admitted admission aufnahme entrée ingreso ricovero",
    "diagnosis diagnose diagnostic diagnóstico diagnosi",
)
_SAME_WORD: dict[str, str] = {word: words.split()[0] for words in _WORDS for word in words.split()}
_CODES = {"f": "f", "w": "f", "female": "f", "weiblich": "f", "femme": "f", "mujer": "f", "m": "m", "male": "m",
          "männlich": "m", "homme": "m", "hombre": "m"}  # fmt: skip
_LIKELY = 0.55
_DISTINCT = 30  # values that a column of codes has at most


@dataclass(frozen=True, kw_only=True, slots=True)
class Suggestion:
    """doubts: what a person has to decide, by the study's column."""

    columns: dict[str, Source] = field(default_factory=dict[str, Source])
    doubts: dict[str, str] = field(default_factory=dict[str, str])


def propose(study: Study, mapping: Mapping) -> tuple[Mapping, Table, Suggestion]:
    """Suggestions for the columns that a mapping lacks, with the whole table. Raises OperatorError.

    Of several sheets, the returned mapping names the one with the most suggestions.
    """
    missing = {name: column for name, column in study.columns.items() if name not in mapping.columns}
    used = {loose(mapping.name_in_table(name)) for name in mapping.columns if name in study.columns}

    def of(one: Mapping) -> tuple[Mapping, Table, Suggestion]:
        table = read_table(one.table, (), one.format)
        free = {name: cells for name, cells in table.columns.items() if loose(name) not in used}
        return one, table, suggest(missing, replace(table, columns=free))

    sheets = [] if mapping.sheet or is_database(mapping.table) else sheet_names(Path(mapping.table))
    tried = [mapping.model_copy(update={"sheet": sheet}) for sheet in sheets] if len(sheets) > 1 else [mapping]
    return max(map(of, tried), key=lambda one: len(one[2].columns) + len(used & {*map(loose, one[1].columns)}))


def suggest(study: Lookup[str, Column], table: Table) -> Suggestion:
    """Where the table has the study's columns, each at most once. table: with all of its columns."""
    scores = sorted(
        (
            (_alike(name, column, there) + _fit(column, cells, table.rows), name, there)
            for name, column in study.items()
            for there, cells in table.columns.items()
        ),
        reverse=True,
    )
    chosen: dict[str, str] = {}
    for score, name, there in scores:
        if score > _LIKELY and name not in chosen and there not in chosen.values():
            chosen[name] = there
    found, guessed = Suggestion(), _only_fitting(study, chosen, table)
    chosen |= guessed
    for name, column in study.items():
        if name not in chosen:
            found.doubts[name] = "no similar column found: set from = …"
            continue
        there = chosen[name]
        values, doubt = _codes(column, table.columns[there])
        about = name, column, Source(), table.columns[there], table.rows
        unit, unit_doubt = _unit(name, column, there, table, other_unit(*about))
        found.columns[name] = Source.model_validate(
            {"from": "" if loose(there) == loose(name) else there, "unit": unit, "values": values}
        )
        if name in guessed:
            found.doubts[name] = f"is this {there!r}? The values fit, the name doesn't"
        elif doubt or unit_doubt:
            found.doubts[name] = doubt or unit_doubt
    return found


def _only_fitting(study: Lookup[str, Column], chosen: Lookup[str, str], table: Table) -> dict[str, str]:
    """For each column without a likely name: the one column of the table whose values it could have, if it is one."""
    free = {there: cells for there, cells in table.columns.items() if there not in chosen.values()}
    fitting = {
        name: [there for there, cells in free.items() if _can_be(column, cells, table.rows)]
        for name, column in study.items()
        if name not in chosen and (column.range or column.categories)
    }
    wanted = [there for found in fitting.values() for there in found]
    return {name: found[0] for name, found in fitting.items() if len(found) == 1 and wanted.count(found[0]) == 1}


def _can_be(column: Column, cells: Sequence[str], rows: Sequence[int]) -> bool:
    """Whether the values are possible in the study's own unit and codes, and are not all alike."""
    if column.categories:
        return 1 < len({*cells}) <= _DISTINCT and not _codes(column, cells)[1]
    try:
        return len({*convert("", column, cells, rows)}) > 2
    except OperatorError:
        return False


def _words(text: str) -> list[str]:
    """The words of a name; those of a compound as in Herzkrankheit, too."""
    found: list[str] = []
    for word in re.findall(r"[^\W\d_]+", clean(text).casefold()):
        parts = [known for known in _SAME_WORD if 4 <= len(known) < len(word) and known in word]
        longest = [part for part in parts if not any(part != other and part in other for other in parts)]
        found += [_SAME_WORD[part] for part in longest] if word not in _SAME_WORD else [_SAME_WORD[word]]
        found += [word] if word not in _SAME_WORD and not longest else []
    return found


def _alike(name: str, column: Column, there: str) -> float:
    """How similar the names are, from 0 to 1; the study's label counts as another name."""
    theirs = _words(re.sub(r"[\[(].*?[\])]", " ", there))
    return max(_similar(_words(mine), theirs) for mine in (name, column.label) if mine)


def _similar(mine: Sequence[str], theirs: Sequence[str]) -> float:
    if not mine or not theirs:
        return 0.0
    theirs = [next((word for word in mine if len(word) > 4 and word in one), one) for one in theirs]  # Belastungsangina
    if {*mine} & {*theirs}:
        return 0.6 + 0.4 * len({*mine} & {*theirs}) / len({*mine} | {*theirs})
    return 0.8 * difflib.SequenceMatcher(None, " ".join(mine), " ".join(theirs)).ratio()


def _fit(column: Column, cells: Sequence[str], rows: Sequence[int]) -> float:
    """A little for values that the column can have, less for others."""
    free = column.model_copy(update={"range": None, "usual": None})
    if column.categories:
        fits = len({*cells}) <= _DISTINCT and not _codes(column, cells)[1]
    else:
        try:
            convert("", free, cells[:200], rows[:200])
            fits = True
        except OperatorError as error:
            fits = "set date" in error.detail or "set decimal" in error.detail  # only its form is doubtful
    return 0.1 if fits else -0.3


def _codes(column: Column, cells: Sequence[str]) -> tuple[dict[str, str], str]:
    """The study's value for each code that is spelled otherwise; then what remains open."""
    if not column.categories:
        return {}, ""
    spelled = {c.casefold(): c for c in column.categories}
    if {*spelled} == {"no", "yes"}:
        spelled = {code: spelled[value] for code, value in YES_NO.items()} | spelled
    labels = {clean(label).casefold(): code for code, label in column.labels.items()}
    values: dict[str, str] = {}
    for code in sorted({clean(cell) for cell in cells}):
        key = re.sub(r"\.0+$", "", code.casefold())
        if key in spelled or key in MISSING:
            continue
        meant = labels.get(key) or spelled.get(_CODES.get(key, ""))
        if not meant:
            return (
                values,
                f"the table has codes that are not in the study: set values = {{ code = {column.categories[0]!r} }}",
            )
        values[code] = meant
    return values, ""


def _unit(name: str, column: Column, there: str, table: Table, likely: OtherUnit | None) -> tuple[str, str]:
    """The table's unit, if it is another than the study's; then what remains open."""
    if not column.unit:
        return "", ""
    named = table.units.get(there) or in_name(there)
    if not named and likely:
        return likely.unit, f"is this in {likely.unit}? The values suggest it"
    if not named:
        return "", "" if column.usual or column.unit in CLEAR_UNITS else f"is this in {column.unit}? It has no unit"
    return ("", "") if factor(named, column.unit, f"{name} {column.label}") == 1 else (named, "")
