"""A column's text as numbers, categories and dates. Ambiguous values are refused, with the row and a remedy."""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from math import inf, isfinite
from typing import NoReturn

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

from .columns import YES_NO, Column, Source
from .dates import centuries_in_range, has_short_year, is_placeholder, possible_dates, read_dates
from .grid import Written, clean
from .remedies import SettingNeeded, as_doubt_about_notation
from .units import Conversion, find_conversion

Value = float | str | None
Refuse = Callable[[str, str], OperatorError]  # makes the error from a cell and the reason

AS_IN_STUDY = Source()
MISSING = {"", "na", "n/a", "#n/a", "<na>", "nan", "null", "missing", "unknown", ".", "?"}  # these mean nothing else
DASHES = ("-", "--", "–", "—")  # may also mean zero or negative, like "none" and "nil"
_GROUPED_NUMBER = {  # by the thousands separator
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d*)?"),
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d*)?"),
}
_PLAIN_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?", re.IGNORECASE)
_SPACED_NUMBER = re.compile(r"[+-]?\d{1,3}([ '’]\d{3})+([.,]\d*)?")


class Codes:
    """The meaning of codes. The exact code wins; otherwise case doesn't matter, and 1, 1.0, 01 and 1,0 are one."""

    def __init__(self, meanings: Mapping[str, str]) -> None:
        self._exact = meanings
        self._normalized = dict[str, str | None]()
        for code, meaning in meanings.items():
            key = _normalize_code(code)
            if self._normalized.setdefault(key, meaning) != meaning:
                self._normalized[key] = None  # two codes look alike but differ in meaning, so only the exact one counts

    def get(self, cell: str) -> str | None:
        """Return the meaning of the code in a cell, or None if it has none."""
        if not self._exact:
            return None
        return self._exact.get(cell.strip(), self._normalized.get(_normalize_code(cell)))


def category_codes(column: Column) -> Codes:
    """Return the category for each way in which a table may write it.

    A table may use the category's code, its label, or one of the column's further `codes`. If the two categories are
    no and yes, it may also use words such as false and true. None of these can override a category's own code.
    """
    own_codes = {code: code for code in column.categories}
    by_own_code = Codes(own_codes)

    # A label must be unique. If one looks like another category's code, no label is trusted.
    label_counts = Counter(map(_normalize_code, column.labels.values()))
    aliases = dict[str, str]()
    for code, label in column.labels.items():
        if code in own_codes and label_counts[_normalize_code(label)] == 1:
            aliases[label] = code
    if any(by_own_code.get(label) not in (None, code) for label, code in aliases.items()):
        aliases = {}

    code_by_answer = {_normalize_code(name): code for name, code in (aliases or own_codes).items()}
    if len(own_codes) == 2 and set(code_by_answer) == {"no", "yes"}:
        # Next to `1, Yes | 2, No`, a 0 belongs to another coding, so 0 and 1 are not taken as no and yes.
        has_digit_codes = any(code.isdigit() for code in (*own_codes, *column.codes))
        for word, answer in YES_NO.items():
            if not (has_digit_codes and word.isdigit()):
                aliases[word] = code_by_answer[answer]

    aliases |= column.codes
    aliases = {alias: code for alias, code in aliases.items() if alias and by_own_code.get(alias) is None}
    return Codes(aliases | own_codes)


def to_study_unit(name: str, column: Column, source: Source) -> Conversion:
    """Return the conversion of a site's numbers to the study's unit, including the site's own factor `times`.

    Raises:
        OperatorError: The units can't be converted, and the site has set no factor.
    """
    if not source.unit or not column.unit:
        return Conversion(source.times)

    has_own_factor = source.times != 1
    header = "" if has_own_factor else source.from_
    conversion = find_conversion(source.unit, column.unit, f"{name} {column.label}", header)
    if conversion:
        return replace(conversion, times=conversion.times * source.times)
    if has_own_factor:
        return Conversion(source.times)
    raise OperatorError(
        f"{name}: Murmur can't convert {source.unit} to {column.unit}: set times = … to the factor instead of unit"
    )


def convert(
    name: str, column: Column, cells: Sequence[str], rows: Sequence[int], source: Source = AS_IN_STUDY
) -> list[Value]:
    """Convert a column's cells to values in the study's unit and codes.

    Args:
        name: The column's name in the study.
        column: What the study expects of the column.
        cells: The text of each cell.
        rows: Each cell's row number, for messages.
        source: How the site's table writes the values, if it differs from the study.

    Returns:
        A float or a text for each cell, or None where nothing is known. Categories are spelled as in the study.

    Raises:
        OperatorError: A value is wrong or ambiguous. The message quotes the cell, so it stays at the site.
    """

    def refuse(cell: str, reason: str) -> OperatorError:
        return OperatorError(f"{name}, row {rows[cells.index(cell)]}: {reason}")

    # Each distinct cell is read once, in order, to report the first mistake. `Written` cells were stored as numbers or
    # dates and always have a decimal point, so they are read separately from cells that were stored as text.
    written_cells = list(dict.fromkeys(str(cell) for cell in cells if type(cell) is Written))
    text_cells = list(dict.fromkeys(cell for cell in cells if type(cell) is not Written))
    replacements = Codes(source.values)
    column = _without_possible_values(name, column, source, [*text_cells, *written_cells], refuse)
    is_missing = _missing_value_test(column, source, [*text_cells, *written_cells])

    def read(distinct_cells: list[str], *, as_written: bool) -> Mapping[str, Value]:
        texts = dict[str, str]()
        for cell in distinct_cells:
            if is_missing(cell):
                continue
            if is_spreadsheet_error(cell):
                raise refuse(cell, f"{cell} is a spreadsheet's error: correct the formula, or empty the cell")
            replacement = replacements.get(cell)
            texts[cell] = cell if replacement is None else replacement

        known_values = _READERS[column.type](name, column, source, texts, as_written, refuse)
        return {cell: known_values.get(cell) for cell in distinct_cells}

    text_values = read(text_cells, as_written=False)
    if not written_cells:
        return [text_values[cell] for cell in cells]
    written_values = read(written_cells, as_written=True)
    return [written_values[cell] if type(cell) is Written else text_values[cell] for cell in cells]


def numbers_or_text(name: str, cells: Sequence[str], rows: Sequence[int]) -> list[Value]:
    """Convert a column that no study describes: to floats if every known value is a number, or else to stripped text.

    Raises:
        OperatorError: The numbers can be read in two ways.
    """
    markers = {*MISSING, *DASHES}
    known_cells = {cell for cell in cells if clean(cell).casefold() not in markers}
    has_percent_format = any(type(cell) is Written and cell.endswith("%") for cell in known_cells)
    unit = "1" if has_percent_format else ""  # 55% becomes 0.55, as the sheet stores it

    def is_numeric(cell: str) -> bool:
        return any(_parse_number(cell, decimal_mark, unit) is not None for decimal_mark in ".,")

    if known_cells and all(map(is_numeric, known_cells)):
        return convert(name, Column(unit=unit, missing=DASHES), cells, rows)
    return [cell.strip() for cell in cells]


def numbers_as_written(cells: Iterable[str]) -> dict[str, float]:
    """Return the number in each cell that has a plain one, before any conversion or replacement."""
    return {cell: float(cell) for cell in dict.fromkeys(cells) if _PLAIN_NUMBER.fullmatch(cell.strip())}


def is_spreadsheet_error(cell: str) -> bool:
    """Return whether a cell has what a spreadsheet shows for a formula that fails, such as #DIV/0! or #NAME?."""
    return bool(re.fullmatch(r"#[A-Z][A-Z /0!?]+", cell))


def missing_code_numbers(column: Column, source: Source = AS_IN_STUDY) -> set[float]:
    """Return the numbers that mean "not known" in a column."""
    numbers = (_parse_number(code, ".", unit="") for code in (*column.missing, *source.missing))
    return {number for number in numbers if number is not None}


def unambiguous(cell: str) -> str:
    """Return a cell as text for a CSV file. A stored number such as 1.125 gets another 0, so it can't mean 1125."""
    if type(cell) is not Written:
        return cell
    return re.sub(r"^([+-]?[1-9]\d{0,2}\.\d{3})(%?)$", r"\g<1>0\2", cell)


def is_ambiguous(cell: str) -> bool:
    """Return whether a cell is text such as 1,125, whose number depends on the decimal mark."""
    numbers = {_parse_number(cell, decimal_mark, unit="") for decimal_mark in ".,"}
    return type(cell) is not Written and len(numbers - {None}) == 2


def _without_possible_values(name: str, column: Column, source: Source, cells: list[str], refuse: Refuse) -> Column:
    """Return the column without the study's missing codes that are possible values only in the site's unit.

    99 can't be a haemoglobin in g/dL, but it can in g/L. If a cell has such a code, the mapping must say what it means.
    """
    if not column.range or not column.missing:
        return column
    low, high = column.range
    conversion = to_study_unit(name, column, source)

    def is_possible_here(code: str) -> bool:
        number = _parse_number(code, ".", unit="")
        return number is not None and low <= conversion(number) <= high and not low <= number <= high

    possible_codes = Codes({code: code for code in column.missing if is_possible_here(code)})
    decided_codes = Codes({code: code for code in (*source.missing, *source.values)})
    for cell in cells:
        if possible_codes.get(cell) and decided_codes.get(cell) is None:
            quoted = toml.value(cell.strip())
            remedy = (
                f"set missing = [{quoted}] if it means not known, or values = {{ {quoted} = {quoted} }} if it is real"
            )
            raise refuse(cell, f"{cell} is a missing code of the study, but a possible value in this unit: {remedy}")
    return column.model_copy(update={"missing": tuple(code for code in column.missing if not is_possible_here(code))})


def _missing_value_test(column: Column, source: Source, distinct_cells: list[str]) -> Callable[[str], bool]:
    """Return a function that tells whether a cell of this column means "not known".

    That is so for the missing codes of the study and the site, unless the cell only resembles one and is exactly a
    code with a meaning. It is also so for common markers such as NA, unless they have a meaning in this column.
    """
    declared = (*column.missing, *source.missing)
    missing_codes = Codes({code: code for code in declared})
    meaningful_codes = {*column.categories, *source.values} - set(declared)
    replacements = Codes(source.values)

    # In a table that uses the categories' codes, NA is not the label of a category.
    own_codes = Codes({code: code for code in column.categories})
    own_labels = Codes({label: code for code, label in column.labels.items()})
    uses_codes = bool(column.labels) and any(
        own_codes.get(cell) and not own_labels.get(cell) for cell in distinct_cells
    )
    categories = own_codes if uses_codes else category_codes(column)

    def is_missing(cell: str) -> bool:
        # 9.000 may be 9 or 9000, so it is compared with the missing codes later, once it is a number.
        may_be_thousands = not column.categories and re.search(r"\d[.,]\d{3}$", cell)
        if missing_codes.get(cell) is not None and cell.strip() not in meaningful_codes and not may_be_thousands:
            return True
        is_marker = clean(cell).casefold() in MISSING
        return is_marker and replacements.get(cell) is None and categories.get(cell) is None

    return is_missing


def _normalize_code(code: str) -> str:
    """Return a code as it is compared: a number by its value, text without regard to case."""
    text = clean(code).casefold()
    number = text.replace("−", "-").replace(",", ".")
    is_number = re.fullmatch(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]\d\d?)?", number) and len(number) < 25  # 1E5 may be a code
    if not is_number:
        return text
    return f"{(Decimal(number) + 0).normalize():f}"  # adding 0 turns -0 into 0


def _unknown_code_remedy(cell: str) -> str:
    quoted = toml.value(cell.strip())
    return f"set missing = [{quoted}] if it means not known, or values = {{ {quoted} = … }}"


def _read_numbers(
    name: str, column: Column, source: Source, texts: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    """Return each cell's number in the study's unit. Cells whose number is a missing code are left out.

    `texts` has the text to parse for each cell. Unless the decimal mark is known, from the mapping or because the file
    stored numbers (`as_written`), both marks are tried, and the one that makes every value possible is used.

    Raises the error of `refuse` if no mark does, or if both do and give different numbers.
    """
    conversion = to_study_unit(name, column, source)
    needs_conversion = not conversion.is_identity
    missing_numbers = missing_code_numbers(column, source)
    must_be_whole = column.type == "whole"
    low, high = column.range or (-inf, inf)

    def in_study_unit(number: float) -> float:
        if not needs_conversion:
            return number
        return round(conversion(number), 0) if must_be_whole else conversion(number)

    def is_possible(number: float | None) -> bool:
        if number is None:
            return False
        if number in missing_numbers:
            return True
        number = in_study_unit(number)
        return isfinite(number) and low <= number <= high and not (must_be_whole and number % 1)

    marks = _decimal_marks(source, as_written)
    table_unit = source.unit or column.unit

    def read_number(cell: str, mark: str) -> float | None:
        text = texts[cell]
        number = _parse_number(text, mark, table_unit)
        if text == cell or number is not None:
            return number
        # A replacement comes from the mapping, which need not have the table's decimal mark.
        other_mark = "," if mark == "." else "."
        return _parse_number(text, other_mark, table_unit)

    numbers_by_mark = dict[str, dict[str, float | None]]()
    for mark in marks:
        numbers_by_mark[mark] = {cell: read_number(cell, mark) for cell in texts}
    fitting_marks = [mark for mark in marks if all(map(is_possible, numbers_by_mark[mark].values()))]

    if marks == [","] or fitting_marks == [","]:
        _check_replacements(texts, refuse)
    if len(fitting_marks) == 2 and numbers_by_mark["."] != numbers_by_mark[","]:
        cell = next(cell for cell in texts if numbers_by_mark["."][cell] != numbers_by_mark[","][cell])
        error = _setting_needed(
            refuse,
            cell,
            f"{cell} has a decimal mark or a thousands separator",
            in_mapping='set decimal = "," or decimal = "."',
            in_file="add a fourth decimal, as in 1.1250, or remove the thousands separators",
        )
        raise as_doubt_about_notation(error)
    if fitting_marks:
        return {
            cell: in_study_unit(number)
            for cell, number in numbers_by_mark[fitting_marks[0]].items()
            if number is not None and number not in missing_numbers
        }

    # Report the first impossible cell under the mark that reads all cells, or else that fits the most.
    readable_marks = [mark for mark in marks if None not in numbers_by_mark[mark].values()]
    best_mark = max(readable_marks or marks, key=lambda mark: sum(map(is_possible, numbers_by_mark[mark].values())))
    cell = next(cell for cell, number in numbers_by_mark[best_mark].items() if not is_possible(number))
    number = numbers_by_mark[best_mark][cell]
    if number is None and any(numbers_by_mark[mark][cell] is not None for mark in marks):
        raise refuse(cell, f"{cell}: decimal points and decimal commas are mixed in this column")
    _refuse_impossible_number(cell, number, column, table_unit, conversion, refuse)


def _setting_needed(refuse: Refuse, cell: str, problem: str, *, in_mapping: str, in_file: str) -> SettingNeeded:
    """Return the error for a cell that can be read after a change to the mapping, or else to the file."""
    return SettingNeeded(str(refuse(cell, problem)), in_mapping=in_mapping, in_file=in_file)


def _check_replacements(texts: Mapping[str, str], refuse: Refuse) -> None:
    """Refuse a replacement such as 1.125 in a column with decimal commas, where it would be read as 1125.

    TOML never leaves a number with a trailing zero, so 1.000 was written as text, in the table's own notation.
    """
    for cell, text in texts.items():
        if text != cell and re.fullmatch(r"[+-]?[1-9]\d{0,2}\.\d\d[1-9]", text):
            remedy = f'write "{text.replace(".", ",")}" or "{text.replace(".", "")}" in values'
            raise refuse(cell, f"the replacement {text} is ambiguous in a column with decimal commas: {remedy}")


def _decimal_marks(source: Source, as_written: bool) -> list[str]:
    """Return the decimal marks that a column's numbers may have."""
    if as_written:
        return ["."]
    if source.decimal:
        return [source.decimal]
    return [".", ","]


def _refuse_impossible_number(
    cell: str, number: float | None, column: Column, table_unit: str, conversion: Conversion, refuse: Refuse
) -> NoReturn:
    """Raise the error that says why a cell is not a possible value of a numeric column, with the remedy.

    `number` is the cell's value before its `conversion` to the study's unit, or None if it could not be parsed.
    """
    if number is None and cell.endswith("%") and not table_unit:
        raise _setting_needed(
            refuse,
            cell,
            f"{cell} is a percentage",
            in_mapping='set unit = "%" to read 55% as 55, or unit = "1" to read it as 0.55',
            in_file="write it without the percent sign",
        )
    if number is None or not isfinite(conversion(number)):
        raise _setting_needed(
            refuse,
            cell,
            f"{cell!r} is not a number",
            in_mapping=f"correct it, or {_unknown_code_remedy(cell)}",
            in_file="correct it, or empty the cell",
        )
    if column.unit == "%" and conversion.is_identity and 0 < number < 1 and not cell.endswith("%"):
        raise refuse(
            cell, f'{cell} looks like a fraction: set unit = "1" if it means {number * 100:g} %, or correct it'
        )

    low, high = column.range or (-inf, inf)
    if low <= conversion(number) <= high:
        raise refuse(cell, f"{cell} is not a whole number")

    quantity = f"{conversion(number):g}"
    if column.unit:
        quantity += f" {column.unit}"
    raise refuse(cell, f"{quantity} is outside {low:g} to {high:g}: correct it, or set the table's unit")


def _parse_number(text: str, decimal_mark: str, unit: str) -> float | None:
    """Parse a number with this decimal mark, or return None if the text is not one.

    The number may have thousands separators, and `unit` after it. In the unit 1, the text 55% is 0.55.
    """
    text = clean(text).replace("−", "-")
    if unit in ("1", "percent") and text.endswith("%"):
        percent = _parse_number(text, decimal_mark, "%")
        if percent and unit == "1":
            return Conversion(0.01)(percent)
        return percent
    if unit not in ("", "1") and text.casefold().endswith(unit.casefold()):
        text = text[: -len(unit)].rstrip()

    if _SPACED_NUMBER.fullmatch(text):
        text = re.sub("[ '’]", "", text)
    thousands_separator = "," if decimal_mark == "." else "."
    if thousands_separator in text:
        if not _GROUPED_NUMBER[thousands_separator].fullmatch(text):
            return None
        text = text.replace(thousands_separator, "")

    text = text.replace(decimal_mark, ".")
    return float(text) if _PLAIN_NUMBER.fullmatch(text) else None


def _read_categories(
    name: str, column: Column, source: Source, texts: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    categories = category_codes(column)
    values: dict[str, Value] = {cell: categories.get(text) for cell, text in texts.items()}
    for cell, value in values.items():
        if value is None:
            raise refuse(cell, f"{cell!r} is not one of {', '.join(column.categories)}: {_unknown_code_remedy(cell)}")
    return values


def _read_dates(
    name: str, column: Column, source: Source, texts: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    """Return each cell's date as YYYY-MM-DD. Cells whose date is a missing code, in any format, are left out.

    Raises the error of `refuse` for a date outside the column's range. So it does for a placeholder such as 1900-01-01,
    unless the mapping's `values` give that date.
    """
    # The mapping may write a replacement as YYYY-MM-DD, whatever format the table has.
    replaced_dates = {cell: text for cell, text in texts.items() if text != cell and possible_dates(text) == {text}}
    cleaned_texts = {cell: clean(text) for cell, text in texts.items() if cell not in replaced_dates}
    dates = read_dates(cleaned_texts, source.date, refuse)
    lacks_century = has_short_year(source.date)
    if lacks_century and column.date_range:
        for cell, day in dates.items():
            dates[cell], *other_days = centuries_in_range(day, column.date_range) or [day]
            if other_days:
                remedy = "export years with four digits, or narrow the study's range to 100 years"
                raise refuse(cell, f"{cell} may be {dates[cell]} or {other_days[0]}: {remedy}")
    dates |= replaced_dates

    missing_dates = _missing_dates(column, source, dates, refuse)
    known_dates = {cell: day for cell, day in dates.items() if day not in missing_dates}

    replacements = Codes(source.values)
    stated_dates = {day for cell, day in known_dates.items() if replacements.get(cell) is not None}
    # Without its century, 1900-01-01 looks like 2000-01-01.
    short_placeholders = {day[2:] for day in ("1900-01-01", "9999-12-31", *missing_dates) if lacks_century}
    for cell, day in known_dates.items():
        first, last = column.date_range or (day, day)
        if not first <= day <= last:
            remedy = f'correct it, or set missing = ["{day}"] if it means not known'
            raise refuse(cell, f"{day} is outside {first} to {last}: {remedy}")
        if (is_placeholder(day) or day[2:] in short_placeholders) and day not in stated_dates:
            quoted = toml.value(cell.strip())
            remedy = (
                f'set missing = ["{day}"] if it means not known, or values = {{ {quoted} = {quoted} }} if it is real'
            )
            raise refuse(cell, f"{cell!r} is not a plausible date: correct it, or {remedy}")
    return dict(known_dates)


def _missing_dates(column: Column, source: Source, dates: Mapping[str, str], refuse: Refuse) -> set[str]:
    """Return the missing codes that are dates. Refuse a cell's date if it is only one reading of such a code."""
    readings = {code: possible_dates(code) for code in column.missing}
    readings |= {code: possible_dates(code, source.date) for code in source.missing}
    missing_dates = {day for days in readings.values() if len(days) == 1 for day in days}

    doubtful_codes = {day: code for code, days in readings.items() for day in days - missing_dates}
    for cell, day in dates.items():
        if code := doubtful_codes.get(day):
            choices = " or ".join(sorted(readings[code]))
            raise refuse(cell, f"the missing code {code} may have the day or the month first: write it as {choices}")
    return missing_dates


def _read_texts(
    name: str, column: Column, source: Source, texts: Mapping[str, str], as_written: bool, refuse: Refuse
) -> dict[str, Value]:
    return {cell: unicodedata.normalize("NFC", text).strip() for cell, text in texts.items()}


# The reader for each type of column. It takes the text of each cell that is not missing, and returns the values.
_READERS = {
    "number": _read_numbers,
    "whole": _read_numbers,
    "category": _read_categories,
    "yes/no": _read_categories,
    "date": _read_dates,
    "text": _read_texts,
}
