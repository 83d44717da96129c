"""A first `map.toml` for a table. Exact names and codes win; anything else is marked as a guess, and ties stay open."""

import difflib
import re
from collections import Counter
from collections.abc import Mapping as Lookup
from collections.abc import Sequence, Set
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from murmur.protocol.errors import OperatorError

from .check import CLEAR_UNITS, conversion_examples, other_units
from .columns import SEX_BY_WORD, Column, Source
from .dates import PLACEHOLDER_DATES
from .files.database import is_database
from .grid import clean, find, fold_name
from .read import Table, read_table, sheet_names
from .redcap_export import MISSING_CODES, Records, empty_form_rows, find_records
from .study import Mapping, Study, column_values, mapping_text, select_columns
from .units import find_conversion, unit_in_name
from .values import DASHES, MISSING, Codes, category_codes, convert

_SYNONYMS = (  # one set for each meaning: English, German, French, Spanish, Italian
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
_STANDARD_WORD: dict[str, str] = {word: words.split()[0] for words in _SYNONYMS for word in words.split()}
_BRACKETED = re.compile(r"[\[(].*?[\])]")  # in a name, usually the unit

# Scores for how well a table's column matches a study's.
_LABEL_SCORE = 3.0  # the table's name is the study's label; all other scores are at most 1.1
_LIKELY = 0.55  # a match must score more than this
_TIE = 0.02  # a difference of scores that decides nothing
_FIT_BONUS = 0.1  # for values that the study's column can have
_MISFIT_PENALTY = 0.3  # for other values

_MAX_CODES = 30  # distinct values that a column of codes has at most


@dataclass(frozen=True, kw_only=True, slots=True)
class Suggestion:
    """Suggested settings for a mapping. All dictionaries are by the study's name for the column.

    Attributes:
        columns: The settings of each column that was found.
        doubts: What a person has to decide.
        examples: A few values before and after a guess.
    """

    columns: dict[str, Source] = field(default_factory=dict[str, Source])
    doubts: dict[str, str] = field(default_factory=dict[str, str])
    examples: dict[str, str] = field(default_factory=dict[str, str])

    def question(self, name: str) -> str:
        """Return everything that a person should see about one column: the guess with its examples, and the doubt."""
        guess = self.columns[name].guess if name in self.columns else ""
        if guess and self.examples.get(name):
            guess += f" ({self.examples[name]})"
        return ". ".join(filter(None, (guess, self.doubts.get(name))))


class _SheetProposal(NamedTuple):
    """The suggestions for one sheet. `found_count` is the number of the study's columns that it has."""

    found_count: int
    mapping: Mapping
    table: Table
    suggestion: Suggestion


class _Match(NamedTuple):
    """A possible pair of a study's column `name` and a table's column `header`."""

    score: float
    name: str
    header: str


def propose(study: Study, mapping: Mapping) -> tuple[Mapping, Table, Suggestion]:
    """Suggest settings for the study's columns that a mapping doesn't list yet.

    Returns:
        The mapping, the whole table, and the suggestions, which are not yet part of the mapping. The mapping now names
        the sheet with the most of the study's columns, and joins the rows of a newly mapped REDCap export.

    Raises:
        OperatorError: The table can't be read, or several sheets fit equally well.
    """
    sheets = [] if mapping.sheet or is_database(mapping.table) else sheet_names(Path(mapping.table))
    candidates = [mapping]
    if len(sheets) > 1:
        candidates = [mapping.model_copy(update={"sheet": sheet}) for sheet in sheets]
    proposals = [_propose_for_sheet(study, candidate) for candidate in candidates]

    most_found = max(proposal.found_count for proposal in proposals)
    best_proposals = [proposal for proposal in proposals if proposal.found_count == most_found]
    if len(best_proposals) > 1:
        listed = ", ".join(repr(proposal.mapping.sheet) for proposal in best_proposals)
        raise OperatorError(f"the sheets {listed} fit equally well: choose one with sheet = …")
    _, mapping, table, suggestion = best_proposals[0]

    completed_mapping = mapping.model_copy(update={"columns": mapping.columns | suggestion.columns})
    for name, source in suggestion.columns.items():
        if source.guess and name != study.person:
            suggestion.examples[name] = _examples_or_error(table, completed_mapping, name, study.columns[name])
    return mapping, table, suggestion


def write_proposal(path: Path, study: Study, mapping: Mapping) -> tuple[Mapping, Suggestion]:
    """Write a map.toml with the suggested columns for a mapping that has none, and return it with the suggestions.

    Raises:
        OperatorError: As for `propose`.
    """
    mapping, _, suggestion = propose(study, mapping)
    mapping = mapping.model_copy(update={"columns": suggestion.columns})
    path.write_text(mapping_text(mapping, suggestion.doubts), encoding="utf-8")
    return mapping, suggestion


def suggest(
    columns: Lookup[str, Column], table: Table, used: Set[str] = frozenset(), *, joined: bool = False
) -> Suggestion:
    """Suggest where a table has the study's columns, and how it writes them.

    Args:
        columns: The study's columns to look for.
        table: The table with all of its columns, including those in `used`.
        used: The table's columns that are already mapped. One is suggested again only if it has the study's name.
        joined: Whether the rows of a REDCap export will be joined to one per record.
    """
    suggestion = Suggestion()
    records = find_records(table) if joined else None
    chosen = _match_columns(columns, table, used, suggestion.doubts)

    for name, column in columns.items():
        if name not in chosen:
            suggestion.doubts.setdefault(name, "no similar column found: set from = …")
            continue
        header, name_guess = chosen[name]
        source, doubt = _suggest_source(name, column, table, header, name_guess, records)
        suggestion.columns[name] = source
        if doubt:
            suggestion.doubts[name] = doubt
    return suggestion


def _propose_for_sheet(study: Study, mapping: Mapping) -> _SheetProposal:
    """Read the table or sheet that a mapping names, and suggest the columns that the mapping lacks."""
    unmapped_columns = {name: column for name, column in study.columns.items() if name not in mapping.columns}
    mapped_headers = [mapping.name_in_table(name) for name in mapping.columns if name in study.columns]

    table = _read_whole_table(study, mapping)
    headers = list(table.columns)
    used = {headers[position] for header in mapped_headers for position in find(table.header_names, header)}
    if not mapping.rows and not mapped_headers and find_records(table):  # a newly mapped REDCap export
        mapping = mapping.model_copy(update={"rows": "joined"})

    suggestion = suggest(unmapped_columns, table, used, joined=mapping.rows == "joined")
    return _SheetProposal(len(used) + len(suggestion.columns), mapping, table, suggestion)


def _suggest_source(
    name: str, column: Column, table: Table, header: str, name_guess: str, records: Records | None
) -> tuple[Source, str]:
    """Return the settings with which the table's column `header` becomes the study's `name`, and a doubt or "".

    The settings' `guess` lists everything that was guessed. It begins with `name_guess`, the reason for choosing this
    column, which is "" if the choice is certain. `records` is given if the rows of a REDCap export are joined.
    """
    cells = table.columns[header]
    missing_codes = _likely_missing_codes(column, cells)
    has_same_name = find([header], name) and not name_guess
    source = Source.model_validate({"from": "" if has_same_name else header, "missing": missing_codes})

    values, code_guess, code_doubt = _suggest_codes(column, cells, table.labels.get(header, {}))
    unit, unit_guess, unit_doubt = _suggest_unit(name, column, source, header, table)
    repeat_count = records.count_repeats(cells) if records else 0
    # REDCap exports a checkbox as unchecked even if no one has filled in its form. These are such rows.
    empty_form_count = len(empty_form_rows(table, header))

    guesses = [guess for guess in (name_guess, code_guess, unit_guess) if guess]
    if missing_codes:
        guesses.append(f"{', '.join(missing_codes)} may mean not known")
    if repeat_count:
        guesses.append(f"{repeat_count} records have several values, and the first is used")
    if empty_form_count:
        guesses.append(f"{empty_form_count} unchecked boxes in empty forms count as missing")

    settings = {
        "unit": unit,
        "values": values,
        "pick": "first" if repeat_count else "",
        "empty_form": "missing" if empty_form_count else "",
        "guess": "; ".join(guesses),
    }
    return source.model_copy(update=settings), code_doubt or unit_doubt


def _read_whole_table(study: Study, mapping: Mapping) -> Table:
    """Read all columns. If the study's names are in the table, they locate the header, as they will in a check."""
    headers = [mapping.name_in_table(name) for name in study.columns]
    try:
        return read_table(mapping.table, headers, mapping.format, whole=True)
    except OperatorError:
        return read_table(mapping.table, (), mapping.format)


def _examples_or_error(whole: Table, mapping: Mapping, name: str, column: Column) -> str:
    """Return a few values of a column before and after the mapping, or the reason why the mapping fails."""
    try:
        table = select_columns(whole, mapping, [name])
        return conversion_examples(table.columns[name], column_values(table, name, column, mapping.source(name)))
    except OperatorError as error:
        return error.detail


def _match_columns(
    columns: Lookup[str, Column], table: Table, used: Set[str], doubts: dict[str, str]
) -> dict[str, tuple[str, str]]:
    """Return the table's column for each of the study's that has one, with the reason if it is a guess, or "".

    Equal names are matched first, then similar names, and last columns of which only the values fit. The table's
    columns in `used` are not guessed. Ties stay unmatched, and are added to `doubts`.
    """
    chosen = dict[str, tuple[str, str]]()
    headers = list(table.columns)
    for name in columns:
        positions = find(table.header_names, name)
        if len(positions) > 1:
            doubts[name] = f"the table has {len(positions)} columns of this name: rename or delete one"
        elif positions:
            chosen[name] = headers[positions[0]], ""
    taken = {*used, *(header for header, _ in chosen.values())}

    def undecided_columns() -> dict[str, Column]:
        return {name: column for name, column in columns.items() if name not in chosen and name not in doubts}

    chosen |= _match_similar_names(undecided_columns(), table, taken, doubts)
    for name, header in _match_by_values(undecided_columns(), taken, table).items():
        chosen[name] = header, f"the values of {header!r} fit, its name doesn't"
    return chosen


def _match_similar_names(
    columns: Lookup[str, Column], table: Table, taken: set[str], doubts: dict[str, str]
) -> dict[str, tuple[str, str]]:
    """Pair the study's columns with the table's columns that are not `taken`, the best score first.

    Returns each matched column's header, and the reason if it is a guess. Matched headers are added to `taken`.
    If two headers fit one column equally well, or one header fits two columns, `doubts` gets a message instead. A
    header that fits two columns is taken too.
    """
    matches = list[_Match]()
    free_headers = [header for header in table.columns if header not in taken]
    for name, column in columns.items():
        for header in free_headers:
            score = _match_score(name, column, header, table)
            if score > _LIKELY:
                matches.append(_Match(score, name, header))
    matches.sort(reverse=True)

    chosen = dict[str, tuple[str, str]]()
    for score, name, header in matches:
        if name in chosen or name in doubts or header in taken:
            continue
        open_matches = (match for match in matches if match.name not in chosen and match.header not in taken)
        ties = [match for match in open_matches if abs(match.score - score) <= _TIE]
        tied_headers = sorted(match.header for match in ties if match.name == name)
        tied_names = sorted(match.name for match in ties if match.header == header)

        if len(tied_headers) > 1:
            doubts[name] = f"{' and '.join(map(repr, tied_headers))} fit equally well: set from = …"
        elif len(tied_names) > 1:
            doubt = f"{header!r} fits {' and '.join(tied_names)} equally well: set from = …"
            doubts.update(dict.fromkeys(tied_names, doubt))
            taken.add(header)
        else:
            guess = "" if score == _LABEL_SCORE else f"{header!r} has a similar name"
            chosen[name] = header, guess
            taken.add(header)
    return chosen


def _match_score(name: str, column: Column, header: str, table: Table) -> float:
    """Score how well the table's column `header` matches the study's column `name`, by its name and its values."""
    # REDCap's export with labels has the label as the header, and `Race (choice=Asian)` for the label `Race: Asian`.
    header_as_label = re.sub(r" ?\(choice=(.*)\)$", r": \1", header)
    if column.label and fold_name(header_as_label) == fold_name(column.label):
        return _LABEL_SCORE

    title = table.titles.get(header, "")
    similarity = max(_name_similarity(name, column, header), _name_similarity(name, column, title))
    if similarity < _LIKELY - _FIT_BONUS or _numbers_differ(name, column, header):
        return 0.0
    if _has_fitting_type(column, table.columns[header], table.rows):
        return similarity + _FIT_BONUS
    return similarity - _MISFIT_PENALTY


def _numbers_differ(name: str, column: Column, header: str) -> bool:
    """Return whether the study and the table both number a column, but differently, as in Apgar1 and Apgar5."""
    in_name = _numbers_in(name)
    in_label = _numbers_in(column.label)
    in_header = _numbers_in(_BRACKETED.sub(" ", header))
    both_have_numbers = bool(in_header and (in_name or in_label))
    return both_have_numbers and in_header not in (in_name, in_label)


def _numbers_in(name: str) -> list[str]:
    """Return the numbers in a name, without leading zeros. In REDCap's x____1, the fourth underscore is a minus."""
    return [number.lstrip("0") for number in re.findall(r"(?:(?<=___)_)?\d+", name)]


def _match_by_values(columns: Lookup[str, Column], taken: Set[str], table: Table) -> dict[str, str]:
    """Return the header for each of the study's columns whose range or categories only one free column fits.

    A header that fits several of the study's columns is given to none of them.
    """
    free_columns = {header: cells for header, cells in table.columns.items() if header not in taken}
    fitting_headers = dict[str, list[str]]()
    for name, column in columns.items():
        if column.range or column.categories:
            fitting_headers[name] = [
                header
                for header, cells in free_columns.items()
                if not _numbers_differ(name, column, header) and _has_fitting_values(column, cells, table.rows)
            ]

    claims = Counter(chain.from_iterable(fitting_headers.values()))
    unique_fits = {name: headers[0] for name, headers in fitting_headers.items() if len(headers) == 1}
    return {name: header for name, header in unique_fits.items() if claims[header] == 1}


def _has_fitting_values(column: Column, cells: Sequence[str], rows: Sequence[int]) -> bool:
    """Return whether the cells are possible in the study's own unit and codes, and are not all alike."""
    if column.categories:
        return len(set(cells)) > 1 and _fits_categories(column, cells)
    try:
        return len(set(convert("", column, cells, rows))) > 2
    except OperatorError:
        return False


def _has_fitting_type(column: Column, cells: Sequence[str], rows: Sequence[int]) -> bool:
    """Return whether the cells are of the column's type. The range is ignored, because the unit may differ."""
    if column.categories:
        return _fits_categories(column, cells)

    unlimited_column = column.model_copy(update={"range": None, "usual": None})
    try:
        lenient_source = Source(missing=(*DASHES, *MISSING_CODES, *PLACEHOLDER_DATES))
        convert("", unlimited_column, cells[:200], rows[:200], lenient_source)
    except OperatorError as error:
        return "is_about_notation" in error.facts
    return True


def _fits_categories(column: Column, cells: Sequence[str]) -> bool:
    """Return whether every cell is a category of the column or missing, or can be guessed to be."""
    if len(set(cells)) > _MAX_CODES:
        return False
    _, _, doubt = _suggest_codes(column, cells, {})
    return not doubt


def _standard_words(name: str) -> list[str]:
    """Return the words of a name, with known ones in their standard form: Herzkrankheit gives heart and disease."""
    words: list[str] = []
    for word in re.findall(r"[^\W\d_]+", clean(name).casefold()):
        if word in _STANDARD_WORD:
            words.append(_STANDARD_WORD[word])
            continue
        # Split a compound into the known words in it. Of krank and krankheit, only the longer one counts.
        parts = [known for known in _STANDARD_WORD if 4 <= len(known) < len(word) and known in word]
        longest_parts = [part for part in parts if not any(part != other and part in other for other in parts)]
        words += [_STANDARD_WORD[part] for part in longest_parts] or [word]
    return words


def _name_similarity(name: str, column: Column, header: str) -> float:
    """Return how similar a header is to the column's name or its label, from 0 to 1."""
    table_words = _standard_words(_BRACKETED.sub(" ", header))
    return max(_word_similarity(_standard_words(text), table_words) for text in (name, column.label) if text)


def _word_similarity(study_words: Sequence[str], table_words: Sequence[str]) -> float:
    """Return 0.6 to 1 by the share of common words if there are any, or else 0 to 0.8 by similar spelling."""
    if not study_words or not table_words:
        return 0.0

    def contained_study_word(table_word: str) -> str:  # Belastungsangina counts as angina
        return next((word for word in study_words if len(word) > 4 and word in table_word), table_word)

    table_words = [contained_study_word(word) for word in table_words]
    common_words = set(study_words) & set(table_words)
    if common_words:
        all_words = set(study_words) | set(table_words)
        return 0.6 + 0.4 * len(common_words) / len(all_words)
    return 0.8 * difflib.SequenceMatcher(None, " ".join(study_words), " ".join(table_words)).ratio()


def _likely_missing_codes(column: Column, cells: Sequence[str]) -> tuple[str, ...]:
    """Return the cells that probably mean "not known" although the study doesn't say so.

    These are REDCap's missing data codes, and dashes in a column without categories.
    """
    markers = set[str](MISSING_CODES)
    if not column.categories:
        markers.update(DASHES)
    markers -= {code.casefold() for code in column.missing}

    categories = category_codes(column)
    distinct_cells = sorted({clean(cell) for cell in set(cells)})
    return tuple(code for code in distinct_cells if code.casefold() in markers and categories.get(code) is None)


def _suggest_codes(
    column: Column, cells: Sequence[str], file_labels: Lookup[str, str]
) -> tuple[dict[str, str], str, str]:
    """Translate the codes in a table's column to the study's categories.

    Args:
        column: The study's column.
        cells: The table's column.
        file_labels: The file's own label for each code. A labelled code is translated by its label.

    Returns:
        The category for each code that needs an entry in the mapping's `values`; what was guessed, or ""; and a doubt
        that lists the codes without a translation, or "".
    """
    if not column.categories:
        return {}, "", ""

    categories = category_codes(column)
    missing = Codes({code: code for code in (*column.missing, *_likely_missing_codes(column, cells))})
    all_codes = {clean(cell) for cell in set(cells)} | set(file_labels)
    codes = [code for code in sorted(all_codes) if code and missing.get(code) is None]

    # `categories` ignores the study's labels if they look like codes, but the table may use exactly those.
    by_label = Codes({label: code for code, label in column.labels.items()})
    has_ignored_label = any(categories.get(code) is None and by_label.get(code) for code in codes)
    if has_ignored_label and all(map(by_label.get, codes)):
        return {code: by_label.get(code) or "" for code in codes}, "the values look like labels, not codes", ""

    values = dict[str, str]()
    guesses = list[str]()
    unknown_codes = list[str]()
    for code in codes:
        text = file_labels.get(code, code)
        has_numeric_label = code in file_labels and text.isdigit()
        category = by_label.get(text) if has_numeric_label and column.labels else categories.get(text)
        if not category:
            category = _category_of_sex(column, text)
            if category:
                guesses.append(f"{text!r} may mean {column.labels.get(category, category)}")

        is_read_without_entry = category == categories.get(code) and categories.get(text) is not None
        if category and not is_read_without_entry:
            values[code] = category
        elif categories.get(code) is None and code.casefold() not in MISSING:
            unknown_codes.append(code)

    doubt = ""
    if unknown_codes:
        listed = ", ".join(map(repr, unknown_codes[:5]))
        doubt = f"the study has no code {listed}: set values = {{ … }} or missing = […]"
    return values, ", ".join(guesses), doubt


def _category_of_sex(column: Column, text: str) -> str | None:
    """Return the category whose code or label names the same sex as `text`, in any known language, or None."""
    sex = SEX_BY_WORD.get(fold_name(text))
    if sex is None:
        return None
    for code in reversed(column.categories):  # if several name it, the last one wins
        spellings = (code, column.labels.get(code, ""))
        if any(SEX_BY_WORD.get(fold_name(spelling)) == sex for spelling in spellings):
            return code
    return None


def _suggest_unit(name: str, column: Column, source: Source, header: str, table: Table) -> tuple[str, str, str]:
    """Guess the unit of the table's column `header`: from what the table states, or else from the values' median.

    Returns:
        The unit if it differs from the study's, the reason for that guess, and a doubt. Each may be "".
    """
    if not column.unit:
        return "", "", ""
    description = f"{name} {column.label}"

    stated_unit = (
        table.units.get(header)
        or unit_in_name(header)
        or unit_in_name(table.titles.get(header, ""))
        or _unit_in_suffix(source.from_, column.unit, description)
    )
    if stated_unit:
        # The last two arguments name the substance in the study and in the table, for converting mass to moles.
        conversion = find_conversion(stated_unit, column.unit, description, source.from_)
        if conversion and conversion.is_identity:
            return "", "", ""
        guess = f"the header suggests {stated_unit}"
        if conversion and conversion.molar_mass:
            guess += f", converted with {conversion.molar_mass:g} g/mol"
        return stated_unit, guess, ""

    # The units in which the median would be plausible; none if the study's own unit fits.
    likely_units = [other.unit for other in other_units(name, column, source, table.columns[header], table.rows)]
    if len(likely_units) == 1:
        return likely_units[0], f"is this in {likely_units[0]}? The values suggest it", ""
    if likely_units:
        return "", "", f"is this in {' or '.join(likely_units)}? Set unit = …"
    if column.usual or column.unit in CLEAR_UNITS:
        return "", "", ""
    return "", "", f"is this in {column.unit}? It has no unit"


def _unit_in_suffix(header: str, study_unit: str, description: str) -> str:
    """Return the unit at the end of a header such as `chol_mg_dl` or `weight_lb`, if it converts to the study's."""
    later_words = re.split(r"[_ ]+", header)[1:]
    for unit in ("/".join(later_words[-2:]), *later_words[-1:]):
        if len(unit) > 1 and find_conversion(unit, study_unit, description):
            return unit
    return ""
