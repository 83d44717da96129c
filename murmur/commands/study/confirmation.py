"""What `murmur study try` shows of its guesses, and asks about them, before it computes anything."""

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
import typer
from rich.padding import Padding
from rich.table import Table

from murmur.commands.output import fail, out, plain, shell_command
from murmur.commands.table import ask_to_confirm, show_imported

if TYPE_CHECKING:
    from murmur.study_folder import LocalSite, StudyFolder
    from murmur.tables.columns import Column
    from murmur.tables.matches import Match
    from murmur.tables.study import Study

MOST_NAMED = 3  # of the tables that share a remark
MOST_DOUBTS = 2  # about one column; of more, only the first is shown
MOST_CATEGORIES_SHOWN = 8
TIME_UNITS = ("hours", "days", "weeks", "months", "years")
NO_UNIT = "-"
NO_PERSON = "none"


def show_dictionary(study: StudyFolder, *, is_proposed: bool) -> None:
    """Print where the dictionary comes from, and what was guessed or left out."""
    file = plain(study.dictionary_file)
    if study.changed_columns:
        out.print(f"[bold]{file}[/] now has these columns for the formula:", soft_wrap=True)
        _show_types(study.dictionary.part(study.changed_columns))
    elif study.imported is None:
        out.print(f"[bold]{file}[/] is used as it is. Delete it to create it again.", soft_wrap=True)
    elif is_proposed:
        out.print(f"[bold]{file}[/] is guessed from the tables. Check these types:", soft_wrap=True)
        _show_types(study.dictionary)
    else:
        out.print(f"[bold]{file}[/] has {len(study.dictionary.columns)} columns.", soft_wrap=True)

    if study.imported:
        show_imported(study.imported)
    _print_names("not described, because they have no range or categories", study.undescribed_columns())


def show_matches(study: StudyFolder, formulas: Sequence[str]) -> None:
    """Print a line for each column that needs a look in some table, and what no table can contribute."""
    sites = study.sites
    row_count = sum(site.columns.rows for site in sites)
    out.print(f"[bold]{len(sites)} tables[/] have {row_count} rows. Their maps are in the folder {plain(study.path)}.")
    for note in _remarks({site.name: site.columns.notes for site in sites}, len(sites)):
        out.print(f"  {note}", soft_wrap=True)

    grid = Table.grid(padding=(0, 2))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    unusable = study.unusable_columns()
    for name in study.used_columns(formulas):
        remarks = _why_unusable(name, sites) if name in unusable else _column_remarks(name, sites)
        if remarks:
            grid.add_row(plain(name), remarks)
    if grid.rows:
        out.print(Padding.indent(grid, 2))

    explained_columns = {name.casefold() for name in study.imported.left_out} if study.imported else set[str]()
    unused = [name for site in sites if site.is_new or site.columns.unmatched for name in site.columns.unused]
    unexplained = [name for name in dict.fromkeys(unused) if name.casefold() not in explained_columns]
    _print_names("not in the dictionary", unexplained)
    if any(site.columns.unmatched for site in sites):
        remedy = 'To match a column, add NAME = {from = "its name in the table"} to that table\'s map.'
        out.print(remedy, soft_wrap=True)


def confirm_matches(study: StudyFolder, formulas: Sequence[str], *, yes: bool) -> None:
    """Ask once whether the matches are right, with formulas only those of their columns.

    A script without --yes continues. Guesses that nobody has confirmed stay marked in the report.
    """
    unusable = study.unusable_columns()
    shown_columns = [name for name in study.used_columns(formulas) if name not in unusable]
    asked_columns = study.needed_columns(formulas) if formulas and not yes else shown_columns
    if not any(name in asked_columns for site in study.sites for name in site.unconfirmed):
        return
    if not yes and not sys.stdin.isatty():
        return out.print("The report calls these matches unconfirmed. If they are right, add --yes.", style="yellow")
    if not yes and not ask_to_confirm():
        fail(f"correct the maps in {study.path}, and repeat the command")
    study.confirm(shown_columns)


def choose_events(study: StudyFolder, formulas: Sequence[str], *, asks: bool) -> StudyFolder:
    """Ask which of two categories is the event, if that is in doubt. Without asking, state the likely one."""
    from murmur.tables.columns import likely_events

    for name in study.outcomes_without_event(formulas):
        column = study.dictionary.columns[name]
        if len(column.categories) > 2:
            continue

        (likely,) = likely_events(column)
        if asks:
            study = study.with_event(name, _ask(event_question(name, column), column.categories, default=likely))
        else:
            out.print(plain(f"The event is taken to be {name} = {likely}. To change it, add --event."), soft_wrap=True)
    return study


def event_question(name: str, column: Column) -> str:
    categories = [f"{code} ({column.labels[code]})" if code in column.labels else code for code in column.categories]
    return f"Which value of {name} is the event: {', '.join(categories)}?"


def choose_person(study: StudyFolder, formulas: Sequence[str], named: str, *, asks: bool) -> StudyFolder:
    """Store the `named` column as the person. Otherwise ask about each one that seems to be, or warn of the first."""
    if named and named != NO_PERSON:
        return study.with_person(named)
    if named and study.dictionary.person:
        out.print(plain(f"{study.dictionary.person} no longer identifies people: each row counts as one person."))
        study = study.without_person()

    while candidate := study.repeated_people(formulas):
        evidence = f"{candidate.column} has {candidate.people} values in several rows"
        if candidate.traits:
            evidence += f", with the same {', '.join(candidate.traits[:MOST_NAMED])} each"
        if not named and not asks:
            remedy = shell_command("--person", candidate.column)
            warning = f"{plain(evidence)}. If it identifies people, the p values are wrong until you add {remedy}"
            out.print(f"{warning}; if not, add --person {NO_PERSON}", soft_wrap=True, style="yellow")
            break
        if not named and typer.confirm(f"{evidence}. Does it identify people?", default=None):
            return study.with_person(candidate.column)
        study.rule_out_person(candidate.column)
    return study


def choose_time_units(study: StudyFolder, formulas: Sequence[str], *, asks: bool) -> StudyFolder:
    """Ask for the unit of each follow-up time that has none. Without asking, only a name such as `days` decides."""
    for name in study.times_without_unit(formulas):
        unit = next((unit for unit in TIME_UNITS if unit.removesuffix("s") in name.casefold()), NO_UNIT)
        if asks:
            question = f"What is the unit of {name}: {', '.join(TIME_UNITS)}, or {NO_UNIT} for none?"
            unit = _ask(question, [*TIME_UNITS, NO_UNIT], default=unit)
        elif unit != NO_UNIT:
            out.print(plain(f"The unit of {name} is taken to be {unit}."), soft_wrap=True)

        if unit != NO_UNIT:
            study = study.with_unit(name, unit)
    return study


def show_site_terms(study: StudyFolder, formulas: Sequence[str]) -> None:
    """Say which terms become site effects."""
    names = [name for formula in formulas for name in study.without_site_terms(formula).site_columns]
    for name in dict.fromkeys(names):
        out.print(plain(f"{name} is constant within each table, so site effects replace it."), soft_wrap=True)


def _ask(question: str, choices: Sequence[str], default: str) -> str:
    choice = click.Choice([*dict.fromkeys(choices)], case_sensitive=False)
    return typer.prompt(question, type=choice, default=default, show_choices=False)


def _show_types(dictionary: Study) -> None:
    """Print the columns that are analysed, by their type."""
    columns = dictionary.columns.items()
    categorical = [
        f"{name} ({_categories_text(column.categories)})" for name, column in columns if column.type == "category"
    ]
    _print_names("continuous", [name for name, column in columns if column.range])
    _print_names("yes/no", [name for name, column in columns if column.type == "yes/no"])
    _print_names("categorical", categorical)


def _categories_text(categories: Sequence[str]) -> str:
    if len(categories) <= MOST_CATEGORIES_SHOWN:
        return " | ".join(categories)
    return f"{' | '.join(categories[:MOST_CATEGORIES_SHOWN])} | … {len(categories)} in all"


def _why_unusable(name: str, sites: Sequence[LocalSite]) -> str:
    """Return, as Rich markup, the tables that lack a column or in which it is red. Other doubts can wait."""
    problems: dict[str, list[str]] = {}
    for site in sites:
        match = site.columns.match(name)
        if problem := match.error if match else "no match":
            problems[site.name] = [problem]
    return f"[yellow]left out. {_problems_text(problems, len(sites))}[/]"


def _column_remarks(name: str, sites: Sequence[LocalSite]) -> str:
    """Return how the tables differ from the dictionary in one column, and the doubts about it, as Rich markup."""
    readings: dict[str, list[str]] = {}
    doubts: dict[str, list[str]] = {}
    for site in sites:
        match = site.columns.match(name)
        assert match, "otherwise the column is unusable"
        is_unseen = site.is_new or match.needs_confirmation
        if is_unseen and not match.is_plain and (reading := _reading_text(match)):
            readings[site.name] = [reading]
        if match.doubts:
            doubts[site.name] = [*match.doubts]

    remarks = _remarks(readings, len(sites))
    if doubts:
        remarks.append(f"[yellow]{_problems_text(doubts, len(sites))}[/]")
    return "; ".join(remarks)


def _problems_text(problems_by_site: dict[str, list[str]], site_count: int) -> str:
    remarks = _remarks(problems_by_site, site_count)
    if len(remarks) > MOST_DOUBTS:
        remarks[1:] = [plain(f"{len(remarks) - 1} more ({_sites_text([*problems_by_site], site_count)})")]
    return "; ".join(remarks)


def _remarks(texts_by_site: dict[str, list[str]], site_count: int) -> list[str]:
    """Return each text once, after the tables that have it, as Rich markup."""
    sites_by_text: dict[str, list[str]] = {}
    for site, texts in texts_by_site.items():
        for text in texts:
            sites_by_text.setdefault(text, []).append(site)
    return [plain(f"{_sites_text(names, site_count)}: {text}") for text, names in sites_by_text.items()]


def _reading_text(match: Match) -> str:
    header = [match.header] if match.header != match.name else []
    return ", ".join([*header, *match.changes])


def _sites_text(names: Sequence[str], site_count: int) -> str:
    if len(names) == site_count:
        return "all tables"
    if len(names) > MOST_NAMED + 1:
        return f"{', '.join(names[:MOST_NAMED])} and {len(names) - MOST_NAMED} more"
    return ", ".join(names)


def _print_names(label: str, names: Sequence[str]) -> None:
    if names:
        out.print(f"{label}: {plain(', '.join(names))}", soft_wrap=True)
