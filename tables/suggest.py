"""A first `map.toml` for a table. Exact names and codes win; anything else is marked as a guess, and ties stay open."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping as Lookup
from collections.abc import Sequence, Set
from dataclasses import dataclass, field
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .check import CLEAR_UNITS, examples, other_units
from .columns import Column, Source
from .files.database import is_database
from .grid import clean, exact, find
from .read import Table, read_table, sheet_names
from .redcap_export import MISSING_CODES, empty_forms, records
from .study import Mapping, Study, column_values, select_columns
from .units import conversion, in_name
from .values import DASHES, MISSING, Codes, category_codes, convert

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
_LIKELY, _TIE = 0.55, 0.02  # the least score of a similar name; the difference of scores that decides nothing
_DISTINCT = 30  # values that a column of codes has at most


@dataclass(frozen=True, kw_only=True, slots=True)
class Suggestion:
    """By the study's column. doubts: what a person has to decide. examples: values before and after a guess."""

    columns: dict[str, Source] = field(default_factory=dict[str, Source])
    doubts: dict[str, str] = field(default_factory=dict[str, str])
    examples: dict[str, str] = field(default_factory=dict[str, str])

    def question(self, name: str) -> str:
        """All that a person should see of one column."""
        guess = self.columns[name].guess if name in self.columns else ""
        shown = f" ({self.examples[name]})" if self.examples.get(name) else ""
        return ". ".join(filter(None, (guess and guess + shown, self.doubts.get(name))))


def propose(study: Study, mapping: Mapping) -> tuple[Mapping, Table, Suggestion]:
    """Suggestions for the columns that a mapping lacks, with the whole table. Raises OperatorError.

    The returned mapping names the sheet with the most columns, and joins the rows of a new REDCap export.
    """
    lacking = {name: column for name, column in study.columns.items() if name not in mapping.columns}
    mapped = [mapping.name_in_table(name) for name in mapping.columns if name in study.columns]

    def of(one: Mapping) -> tuple[int, Mapping, Table, Suggestion]:
        table = _read(study, one)
        keys = [*table.columns]
        used = {keys[at] for header in mapped for at in find(table.there, header)}
        if not one.rows and not mapped and records(table):
            one = one.model_copy(update={"rows": "joined"})
        suggestion = suggest(lacking, table, used, joined=one.rows == "joined")
        return len(used) + len(suggestion.columns), one, table, suggestion

    sheets = [] if mapping.sheet or is_database(mapping.table) else sheet_names(Path(mapping.table))
    tried = [mapping.model_copy(update={"sheet": sheet}) for sheet in sheets] if len(sheets) > 1 else [mapping]
    results = sorted(map(of, tried), key=lambda result: -result[0])
    if len(best := [result[1].sheet for result in results if result[0] == results[0][0]]) > 1:
        raise OperatorError(f"the sheets {', '.join(map(repr, best))} fit equally well: choose one with sheet = …")
    _, mapping, table, suggestion = results[0]
    proposed = mapping.model_copy(update={"columns": mapping.columns | suggestion.columns})
    for name, source in suggestion.columns.items():
        if source.guess and name != study.person:
            suggestion.examples[name] = _examples(table, proposed, name, study.columns[name])
    return mapping, table, suggestion


def suggest(
    study: Lookup[str, Column], table: Table, used: Set[str] = frozenset(), *, joined: bool = False
) -> Suggestion:
    """Where the table has the study's columns, each at most once. table: with all of its columns, also `used` ones."""
    suggestion = Suggestion()
    export = records(table) if joined else None
    chosen = _choose(study, table, used, suggestion.doubts)
    for name, column in study.items():
        if name not in chosen:
            suggestion.doubts.setdefault(name, "no similar column found: set from = …")
            continue
        there, name_guess = chosen[name]
        cells = table.columns[there]
        unknown = _likely_missing(column, cells)
        source = Source.model_validate(
            {"from": "" if find([there], name) and not name_guess else there, "missing": unknown}
        )
        values, code_guess, code_doubt = _codes(column, cells, table.labels.get(there, {}))
        unit, unit_guess, unit_doubt = _unit(name, column, source, there, table)
        repeats = export.repeats(cells) if export else 0
        empty = len(empty_forms(table, there))
        guesses = (
            name_guess,
            code_guess,
            unit_guess,
            f"{', '.join(unknown)} may mean not known" if unknown else "",
            repeats and f"{repeats} records have several values, and the first is used",
            empty and f"{empty} unchecked boxes in empty forms count as missing",
        )
        settings = {
            "unit": unit,
            "values": values,
            "pick": "first" if repeats else "",
            "empty_form": "missing" if empty else "",
        }
        guess = "; ".join(text for text in guesses if text)
        suggestion.columns[name] = source.model_copy(update={**settings, "guess": guess})
        if code_doubt or unit_doubt:
            suggestion.doubts[name] = code_doubt or unit_doubt
    return suggestion


def _read(study: Study, mapping: Mapping) -> Table:
    """The whole table. If the study's names are in it, they locate the header as they will in a check."""
    try:
        return read_table(mapping.table, [*map(mapping.name_in_table, study.columns)], mapping.format, whole=True)
    except OperatorError:
        return read_table(mapping.table, (), mapping.format)


def _examples(whole: Table, mapping: Mapping, name: str, column: Column) -> str:
    try:
        table = select_columns(whole, mapping, [name])
        return examples(table.columns[name], column_values(table, name, column, mapping.source(name)))
    except OperatorError as error:
        return error.detail


def _choose(
    study: Lookup[str, Column], table: Table, used: Set[str], doubts: dict[str, str]
) -> dict[str, tuple[str, str]]:
    """The table's column for each of the study's, and the reason if it is a guess. Adds ties to the doubts."""
    chosen = dict[str, tuple[str, str]]()
    keys = [*table.columns]
    for name in study:
        if len(places := find(table.there, name)) > 1:
            doubts[name] = f"the table has {len(places)} columns of this name: rename or delete one"
        elif places:
            chosen[name] = keys[places[0]], ""
    taken = {*used, *(there for there, _ in chosen.values())}
    scores = [
        (score, name, there)
        for name, column in study.items()
        if name not in chosen and name not in doubts
        for there in keys
        if there not in taken and (score := _score(name, column, there, table)) > _LIKELY
    ]
    scores.sort(reverse=True)
    for score, name, there in scores:
        if name in chosen or name in doubts or there in taken:
            continue
        close = [(n, t) for s, n, t in scores if abs(s - score) <= _TIE and n not in chosen and t not in taken]
        if len(columns := sorted(t for n, t in close if n == name)) > 1:
            doubts[name] = f"{' and '.join(map(repr, columns))} fit equally well: set from = …"
        elif len(names := sorted(n for n, t in close if t == there)) > 1:
            doubts.update(dict.fromkeys(names, f"{there!r} fits {' and '.join(names)} equally well: set from = …"))
            taken.add(there)
        else:
            chosen[name] = there, "" if score > 2 else f"{there!r} has a similar name"
            taken.add(there)
    remaining = {name: column for name, column in study.items() if name not in chosen and name not in doubts}
    for name, there in _only_fitting(remaining, taken, table).items():
        chosen[name] = there, f"the values of {there!r} fit, its name doesn't"
    return chosen


def _score(name: str, column: Column, there: str, table: Table) -> float:
    """3 if the header is the study's label, as in REDCap's export with labels; else at most 1.1."""
    if column.label and exact(re.sub(r" ?\(choice=(.*)\)$", r": \1", there)) == exact(column.label):
        return 3.0
    alike = max(_alike(name, column, text) for text in (there, table.titles.get(there, "")))
    if alike < _LIKELY - 0.1 or _other_number(name, column, there):
        return 0.0
    return alike + _fit(column, table.columns[there], table.rows)


def _other_number(name: str, column: Column, there: str) -> bool:
    """Whether the names have different numbers, as Apgar1 and Apgar5."""
    texts = (name, column.label, re.sub(r"[\[(].*?[\])]", " ", there))
    ours, label, theirs = ([n.lstrip("0") for n in re.findall(r"(?:(?<=___)_)?\d+", text)] for text in texts)
    return bool(theirs and (ours or label)) and theirs not in (ours, label)


def _only_fitting(study: Lookup[str, Column], taken: Set[str], table: Table) -> dict[str, str]:
    """For each column without a likely name: the one column of the table whose values it could have, if it is one."""
    free = {there: cells for there, cells in table.columns.items() if there not in taken}
    fitting = {
        name: [
            there
            for there, cells in free.items()
            if not _other_number(name, column, there) and _can_be(column, cells, table.rows)
        ]
        for name, column in study.items()
        if column.range or column.categories
    }
    wanted = [there for found in fitting.values() for there in found]
    return {name: found[0] for name, found in fitting.items() if len(found) == 1 and wanted.count(found[0]) == 1}


def _can_be(column: Column, cells: Sequence[str], rows: Sequence[int]) -> bool:
    """Whether the values are possible in the study's own unit and codes, and are not all alike."""
    if column.categories:
        return 1 < len({*cells}) <= _DISTINCT and not _codes(column, cells, {})[2]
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
        fits = len({*cells}) <= _DISTINCT and not _codes(column, cells, {})[2]
    else:
        try:
            convert("", free, cells[:200], rows[:200], Source(missing=(*DASHES, *MISSING_CODES)))
            fits = True
        except OperatorError as error:
            fits = "set date" in error.detail or "set decimal" in error.detail  # only its form is doubtful
    return 0.1 if fits else -0.3


def _likely_missing(column: Column, cells: Sequence[str]) -> tuple[str, ...]:
    """REDCap's missing data codes, and dashes among numbers and dates."""
    markers = {*MISSING_CODES, *(() if column.categories else DASHES)} - {*map(str.casefold, column.missing)}
    categories = category_codes(column)
    distinct = sorted({clean(cell) for cell in {*cells}})
    return tuple(code for code in distinct if code.casefold() in markers and categories.get(code) is None)


def _codes(column: Column, cells: Sequence[str], labels: Lookup[str, str]) -> tuple[dict[str, str], str, str]:
    """The study's value for each code that is spelled otherwise; what of that is a guess; what remains open.

    labels: the file's own for its codes.
    """
    if not column.categories:
        return {}, "", ""
    categories = category_codes(column)
    missing = Codes({c: c for c in (*column.missing, *_likely_missing(column, cells))})
    codes = [
        code for code in sorted({clean(cell) for cell in {*cells}} | {*labels}) if code and missing.get(code) is None
    ]
    by_label = Codes({label: code for code, label in column.labels.items()})
    if any(categories.get(code) is None and by_label.get(code) for code in codes) and all(map(by_label.get, codes)):
        return {code: by_label.get(code) or "" for code in codes}, "the values look like labels, not codes", ""
    sexes = {
        _CODES.get(exact(text)): code for code in column.categories for text in (code, column.labels.get(code, ""))
    }
    values = dict[str, str]()
    guessed = list[str]()
    unknown = list[str]()
    for code in codes:
        text = labels.get(code, code)
        meant = by_label.get(text) if code in labels and text.isdigit() else categories.get(text)
        if not meant and exact(text) in _CODES and (meant := sexes.get(_CODES[exact(text)])):
            guessed.append(f"{text!r} may mean {column.labels.get(meant, meant)}")
        if meant and (meant != categories.get(code) or categories.get(text) is None):
            values[code] = meant
        elif categories.get(code) is None and code.casefold() not in MISSING:
            unknown.append(code)
    doubt = f"the study has no code {', '.join(map(repr, unknown[:5]))}: set values = {{ … }} or missing = […]"
    return values, ", ".join(guessed), doubt if unknown else ""


def _unit(name: str, column: Column, source: Source, there: str, table: Table) -> tuple[str, str, str]:
    """The table's unit, if it is another than the study's; the reason for that guess; what remains open."""
    if not column.unit:
        return "", "", ""
    about = f"{name} {column.label}"
    words = re.split(r"[_ ]+", source.from_)[1:]
    endings = [
        unit for unit in ("/".join(words[-2:]), *words[-1:]) if unit[1:] and conversion(unit, column.unit, about)
    ]
    named = table.units.get(there) or in_name(there) or in_name(table.titles.get(there, "")) or "".join(endings[:1])
    if named:
        change = conversion(named, column.unit, about, source.from_)
        if change and change.is_identity:
            return "", "", ""
        mass = f", converted with {change.grams:g} g/mol" if change and change.grams else ""
        return named, f"the header suggests {named}{mass}", ""
    likely = [one.unit for one in other_units(name, column, source, table.columns[there], table.rows)]
    if len(likely) == 1:
        return likely[0], f"is this in {likely[0]}? The values suggest it", ""
    if likely:
        return "", "", f"is this in {' or '.join(likely)}? Set unit = …"
    return "", "", "" if column.usual or column.unit in CLEAR_UNITS else f"is this in {column.unit}? It has no unit"
