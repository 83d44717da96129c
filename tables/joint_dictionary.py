"""One proposal for a study's columns from the tables of all its sites, for someone who has them all."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .columns import SEX_BY_WORD, Column
from .dictionaries import Imported, propose_column, propose_columns
from .grid import find, fold_name, is_number, loosen_name
from .infer import (
    FEW_CATEGORIES,
    MAX_CATEGORIES,
    PERSONAL,
    ROWS_PER_CATEGORY,
    choose_person,
    in_order,
    infer_column,
    known_numbers,
    names_identifier,
    names_person,
    value_notes,
    without_missing,
)
from .read import Table
from .redcap_export import STRUCTURE_NAMES

MOST_CODES = 5  # whole numbers with no more distinct values may be the codes of categories
NAMES_SITE = "it is constant within each table"  # why such a column is left out
_UNORDERED = re.compile(r"race|ethnic(ity| ?group)?|region|religion|occupation|marital( ?status)?|histology|(.+ )?type")
_SUBTYPE = re.compile(r"\d{1,2}([A-Za-z]\S{0,3})?")  # such as 4a or 4ER+, but not a measurement such as 10+ or <5
_GROUPINGS = ("sex", "gender", "race", "ethnicity", "arm", "group")
MIN_PEOPLE_IN_STUDY = 30  # no sum has fewer; and with fewer rows, a measurement can differ in every row by chance


@dataclass(frozen=True)
class _SiteColumn:
    """A column in one site's table, with the proposal from that table alone; None if there is none."""

    file: Path
    table: Table
    header: str
    proposal: Column | None

    @property
    def cells(self) -> list[str]:
        return self.table.columns[self.header]

    @cached_property
    def distinct_cells(self) -> set[str]:
        return _distinct_cells(self.cells)

    def fits(self, numeric: Column) -> bool:
        try:
            known_numbers(self.header, numeric, self.table)
        except OperatorError:
            return False
        return True


def propose_jointly(tables: Mapping[Path, Table], outcome: str = "", *, has_formula: bool = False) -> Imported:
    """Propose the columns of the first table, with types, ranges and categories that cover all tables.

    A column that is constant within each table names the site, and is left out. One identifier is taken for the
    person. Whole numbers with two distinct values become categories, and so do the codes of something without an
    order, such as race. So does an outcome with a few, such as a status of 0, 1 or 2, unless a formula says how to
    model it.
    """
    proposals = {file: propose_columns(table) for file, table in tables.items()}
    first_file = next(iter(tables))
    # A column without a name, like the row numbers that pandas and R write, can't be found in other tables.
    first_table = tables[first_file]
    names = [name for name, header in zip(first_table.columns, first_table.header_names, strict=True) if header.strip()]
    sites_by_name = {name: _site_columns(name, tables, proposals) for name in names}

    joint = Imported(person=_find_person(sites_by_name, outcome))
    possibly_coded: list[str] = []
    for name, sites in sites_by_name.items():
        is_personal = PERSONAL.fullmatch(loosen_name(name)) or loosen_name(name) in STRUCTURE_NAMES
        if name == joint.person:
            joint.columns[name] = Column(type="text")
            joint.notes.append(f"{name} is taken to identify people")
        elif name != outcome and _is_constant(sites):
            joint.left_out[name] = NAMES_SITE
        elif name != outcome and _is_serial_number(sites) and (name == names[0] or _counts_through(sites)):
            joint.left_out[name] = "it looks like a row number"
        elif is_personal or (names_identifier(name) and not _has_shared_codes(sites)):
            joint.left_out[name] = "it looks like an identifier"
        elif isinstance(column := _joint_column(name, sites), str):
            joint.left_out[name] = column
        else:
            has_codes = column.type == "whole" or (column.type == "yes/no" and _has_group_codes(name, sites))
            codes = _distinct_numbers(sites) if has_codes else []
            most_codes = MOST_CODES if name == outcome and not has_formula else 2
            if _UNORDERED.fullmatch(loosen_name(name)):
                most_codes = FEW_CATEGORIES
            if 2 <= len(codes) <= most_codes:
                categories = tuple(map(str, codes))
                column = Column(type="category", categories=categories, label=column.label, missing=column.missing)
            elif 2 < len(codes) <= MOST_CODES:
                column = column.model_copy(update={"range": (codes[0], codes[-1])})  # the levels of factor()
                possibly_coded.append(name)
            joint.add(name, column.model_dump(exclude_defaults=True))
            joint.notes += _value_notes(name, sites)

    if possibly_coded:
        joint.notes.append(f"may be codes, for which a formula needs factor(): {', '.join(possibly_coded)}")
    if joint.person not in filter(names_person, names):
        joint.notes.append("If people have several rows, name their identifier with --person")
    return joint


def propose_named(name: str, tables: Mapping[Path, Table], *, is_factor: bool) -> Column | None:
    """Propose a column that a formula names, from its values alone. Return None if they suit no term.

    The range of a factor is that of its codes. Numbers mixed with other codes, such as 3, 4a and 4b, are categories.
    The dictionary gets published, so it lists no free text, and no value of what may name people.
    """
    headers = {file: header for file, table in tables.items() if (header := _header_of(table, name))}
    sites = [
        _SiteColumn(file, tables[file], header, propose_column(header, tables[file]))
        for file, header in headers.items()
    ]
    if _is_constant(sites):
        return None

    column = _joint_column(name, sites)
    if isinstance(column, Column) and column.range and all(site.fits(column) for site in sites):
        return _with_range_of_codes(column, sites) if is_factor and column.type == "whole" else column
    if PERSONAL.fullmatch(loosen_name(name)) or names_identifier(name):
        return None

    counts = Counter(cell for site in sites for cell in without_missing(site.cells))
    are_few = len(counts) <= min(FEW_CATEGORIES, counts.total() / ROWS_PER_CATEGORY)
    if are_few and all(map(_SUBTYPE.fullmatch, counts)):
        spellings = {cell.casefold(): cell for cell in counts}
        return Column(categories=tuple(in_order(spellings.values())))
    return column if isinstance(column, Column) else None


def _with_range_of_codes(whole: Column, sites: Sequence[_SiteColumn]) -> Column:
    """Narrow a range for `factor`, if that can help. A rare end is rounded outwards, so it is no patient's value."""
    counts = Counter(int(number) for site in sites for number in known_numbers(site.header, whole, site.table))
    lowest = min(counts)
    highest = max(counts)
    if counts[lowest] < ROWS_PER_CATEGORY:
        lowest -= lowest % 10
    if counts[highest] < ROWS_PER_CATEGORY:
        highest += -highest % 10
    return whole.model_copy(update={"range": (lowest, highest)}) if 0 < highest - lowest < MAX_CATEGORIES else whole


def site_columns(tables: Sequence[Table], names: Iterable[str]) -> list[str]:
    """Return those of the columns that all tables have, and that are constant within each but not over all."""
    constant_names: list[str] = []
    for name in names:
        values = [_distinct_cells(table.columns[header]) for table in tables if (header := _header_of(table, name))]
        is_in_all_tables = len(values) == len(tables)
        differs_between_tables = len(set[str]().union(*values)) > 1
        if is_in_all_tables and differs_between_tables and all(len(cells) <= 1 for cells in values):
            constant_names.append(name)
    return constant_names


def _header_of(table: Table, name: str) -> str | None:
    """Return a table's own spelling of a column's name, or None if it lacks the column."""
    headers = list(table.columns)
    positions = find(headers, name)
    return headers[positions[0]] if positions else None


def _distinct_cells(cells: Sequence[str]) -> set[str]:
    return set(without_missing(set(cells)))


def _find_person(sites_by_name: Mapping[str, Sequence[_SiteColumn]], outcome: str) -> str:
    """Return the column that identifies people, or "" if there seems to be none."""
    distinct_counts: dict[str, int] = {}
    for position, (name, sites) in enumerate(sites_by_name.items()):
        is_identifier = names_identifier(name) or (position == 0 and _is_serial_number(sites))
        if not is_identifier or name == outcome or _is_constant(sites):
            continue
        # Each site may number its people from 1, so only a name like patient_id tells a few people from a few codes.
        distinct_count = sum(len(site.distinct_cells) for site in sites)
        if distinct_count >= MIN_PEOPLE_IN_STUDY and (names_person(name) or not _has_shared_codes(sites)):
            distinct_counts[name] = distinct_count

    return choose_person(distinct_counts)


def _is_constant(sites: Sequence[_SiteColumn]) -> bool:
    return all(len(site.distinct_cells) <= 1 for site in sites)


def _has_group_codes(name: str, sites: Sequence[_SiteColumn]) -> bool:
    """Return whether a column of 0 and 1 has a name, such as sex, to which these can't mean no and yes."""
    return loosen_name(name) in _GROUPINGS and all(site.distinct_cells <= {"0", "1"} for site in sites)


def _has_shared_codes(sites: Sequence[_SiteColumn]) -> bool:
    """Return whether a few values fill a column, most of them in several tables, as in admission_type_id."""
    table_counts = Counter(cell for site in sites for cell in site.distinct_cells)
    row_count = sum(len(site.table) for site in sites)
    are_few = len(table_counts) <= min(FEW_CATEGORIES, row_count / (ROWS_PER_CATEGORY * len(sites)))
    return are_few and sum(count > 1 for count in table_counts.values()) > len(table_counts) / 2


def _site_columns(name: str, tables: Mapping[Path, Table], proposals: Mapping[Path, Imported]) -> list[_SiteColumn]:
    """Return the column in each table that has its name, in any spelling."""
    sites: list[_SiteColumn] = []
    for file, table in tables.items():
        if header := _header_of(table, name):
            sites.append(_SiteColumn(file, table, header, proposals[file].columns.get(header)))
    return sites


def _is_serial_number(sites: Sequence[_SiteColumn]) -> bool:
    """Return whether a column has another whole number in each row of a table."""
    is_whole = all(site.proposal and site.proposal.type == "whole" for site in sites)
    is_unique = all(len(site.distinct_cells) == len(site.table) for site in sites)
    return is_whole and is_unique and sum(len(site.table) for site in sites) >= MIN_PEOPLE_IN_STUDY


def _counts_through(sites: Sequence[_SiteColumn]) -> bool:
    """Return whether whole numbers differ in all rows of all tables, with so few gaps that they are no measurement."""
    numbers = _distinct_numbers(sites)
    row_count = sum(len(site.table) for site in sites)
    return len(numbers) == row_count and numbers[-1] - numbers[0] < 2 * row_count


def _joint_column(name: str, sites: Sequence[_SiteColumn]) -> Column | str:
    """Return the column that covers all tables, or why there is none."""
    proposals = [site.proposal for site in sites if site.proposal]
    widest = _widest(proposals) if proposals else None
    if widest and widest.type == "whole":
        return _with_fractions_if_needed(widest, sites)
    if widest and (widest.type != "category" or widest.labels):
        return widest

    # A small table may have one category, or so many that they look like free text. So their cells count together.
    text_sites = [site for site in sites if not site.proposal or site.proposal.type == "category"]
    keys = infer_column(name, _pooled_table(name, text_sites))
    if isinstance(keys, str):
        return keys

    categories: list[str] = keys.get("categories", [])
    if names_identifier(name):
        codes = {cell for site in sites for cell in site.distinct_cells}
        categories = sorted(codes, key=lambda code: (len(code) if is_number(code) else 0, code))
    if not categories:
        return Column.model_validate(keys)

    categories = _with_one_spelling_of_each_sex(categories, text_sites)
    if len({category.casefold() for category in categories}) != len(categories) or len(categories) < 2:
        return "it has no distinct categories"
    return (widest or Column()).model_copy(update={"type": "category", "categories": tuple(categories), "event": ""})


def _with_fractions_if_needed(whole: Column, sites: Sequence[_SiteColumn]) -> Column:
    """Return the column with the type that fits the tables without a proposal.

    By itself, 60.667 may mean 60667. The range of the other tables decides.
    """
    undecided = [site for site in sites if not site.proposal]
    with_fractions = whole.model_copy(update={"type": "number"})
    needs_fractions = not all(site.fits(whole) for site in undecided)
    return with_fractions if needs_fractions and all(site.fits(with_fractions) for site in undecided) else whole


def _pooled_table(name: str, sites: Sequence[_SiteColumn]) -> Table:
    cells = [cell for site in sites for cell in site.cells]
    rows = [row for site in sites for row in site.table.rows]
    return Table(columns={name: cells}, rows=rows, described="all tables")


def _with_one_spelling_of_each_sex(categories: Sequence[str], sites: Sequence[_SiteColumn]) -> list[str]:
    """Return the categories with only the longest word for each sex, if some tables write F and M, and others words."""
    spellings: dict[str, list[str]] = {"f": [], "m": []}
    for category in categories:
        if sex := SEX_BY_WORD.get(fold_name(category)):
            spellings[sex].append(category)
    if not all(spellings.values()):
        return [*categories]

    other_spellings = set[str]()
    for words in spellings.values():
        folded_words = {*map(fold_name, words)}
        # Two words in one table, such as F and W, have different meanings.
        if any(len(folded_words & {*map(fold_name, site.distinct_cells)}) > 1 for site in sites):
            return [*categories]
        other_spellings |= {*words} - {max(words, key=len)}
    return [category for category in categories if category not in other_spellings]


def _value_notes(name: str, sites: Sequence[_SiteColumn]) -> list[str]:
    """Return what a person has to decide about a column's values: about a file's own codes, or about all tables."""
    notes: list[str] = []
    plain_sites: list[_SiteColumn] = []
    for site in sites:
        has_own_codes = site.table.missing.get(site.header) or site.table.labels.get(site.header)
        if site.proposal and has_own_codes:
            notes += [f"{site.file.name}, {note}" for note in value_notes(site.header, site.table, site.proposal)]
        elif site.proposal and site.proposal.categories:
            plain_sites.append(site)

    # R writes NA in most columns. Where it may be a category, the check of each table doubts it.
    expected_cells = {"NA", *(cell for site in plain_sites for cell in site.distinct_cells)}
    as_written = Column.model_construct(type="category", categories=tuple(expected_cells))
    return notes + value_notes(name, _pooled_table(name, plain_sites), as_written)


def _distinct_numbers(sites: Sequence[_SiteColumn]) -> list[int]:
    numbers = set[int]()
    for site in sites:
        if site.proposal and site.proposal.range:
            numbers.update(map(int, known_numbers(site.header, site.proposal, site.table)))
        elif site.proposal and site.proposal.type == "yes/no":
            numbers.update(int(cell) for cell in site.table.columns[site.header] if cell.strip() in ("0", "1"))
    return sorted(numbers)


def _widest(columns: Sequence[Column]) -> Column:
    """Return a column that covers these proposals, as far as one type can. The check of each table finds the rest."""
    ranges = [column.range for column in columns if column.range]
    if ranges:  # a table with only 0 and 1 has proposed yes/no
        first = next(column for column in columns if column.range)
        has_fractions = any(column.type == "number" for column in columns)
        widest_range = (min(low for low, _ in ranges), max(high for _, high in ranges))
        return first.model_copy(update={"type": "number" if has_fractions else "whole", "range": widest_range})

    categorical = [column for column in columns if column.type == "category"]
    if not categorical:
        return columns[0]

    spellings: dict[str, str] = {}
    labels: dict[str, str] = {}
    for column in categorical:
        labels = column.labels | labels  # the first table's label wins
        for category in column.categories:
            spellings.setdefault(category.casefold(), category)

    first = categorical[0]
    if len(spellings) == len(first.categories):
        return first
    return first.model_copy(update={"categories": tuple(in_order(spellings.values())), "labels": labels, "event": ""})
