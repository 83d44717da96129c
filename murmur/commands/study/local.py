"""`murmur study try`: from the tables of several sites to a report, on this machine."""

import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import click
import typer

from murmur.commands.output import exit_on_error, out, plain, shell_command
from murmur.protocol.families import FAMILY_DESCRIPTIONS

from .confirmation import (
    choose_events,
    choose_person,
    choose_time_units,
    confirm_matches,
    show_dictionary,
    show_matches,
    show_site_terms,
)

FAMILY_CHOICE = click.Choice(["auto", *FAMILY_DESCRIPTIONS])


def try_(
    tables: Annotated[list[Path], typer.Argument(help="a table for each site, three or more")],
    from_: Annotated[
        Path | None,
        typer.Option("--from", help="REDCap data dictionary, Table Schema or study.toml \\[default: the tables]"),
    ] = None,
    outcome: Annotated[str, typer.Option(help="column to explain")] = "",
    formula: Annotated[
        list[str] | None, typer.Option(help="regression, as in 'ill ~ age + sex'; repeatable \\[default: each column]")
    ] = None,
    event: Annotated[str, typer.Option(help="category of the outcome to model \\[default: the dictionary's]")] = "",
    where: Annotated[str, typer.Option(help="condition for the rows of the regressions, as in 'age >= 65'")] = "",
    family: Annotated[str, typer.Option(click_type=FAMILY_CHOICE, help="poisson for counts")] = "auto",
    site_effects: Annotated[bool, typer.Option("--site-effects", help="fit an intercept for each table")] = False,
    errors: Annotated[str, typer.Option(help="standard errors, such as robust: see murmur study fit")] = "auto",
    folder: Annotated[Path, typer.Option("--out", help="folder for the dictionary, maps, questions and report")] = Path(
        "murmur-study"
    ),
    yes: Annotated[bool, typer.Option("--yes", help="confirm the matches, and ask nothing")] = False,
    person: Annotated[
        str, typer.Option(help="column that identifies people with several rows, or none; it is stored")
    ] = "",
) -> None:
    """Go from tables on this machine to a report with Table 1 and regressions. It needs no coordinator.

    To correct something, edit the files in the folder and repeat the command.
    """
    from murmur.study_folder import StudyFolder, prepare_study

    from .model_choices import answer_with_orders, choose_among_outcomes, is_count, replace_clusters

    formulas = formula or []
    asks = sys.stdin.isatty() and not yes
    with exit_on_error():
        study = prepare_study(tables, folder, dictionary=from_, outcome=outcome, formulas=formulas)
        show_dictionary(study, is_proposed=not from_)
        if person:
            study = choose_person(study, formulas, person, asks=False)
        study, formulas = replace_clusters(study, formulas, asks=asks)
        if not person:
            study = choose_person(study, formulas, "", asks=asks)
        formulas = [*map(study.spelled_out, formulas)]
        show_matches(study, formulas)
        study.check(study.needed_columns(formulas))
        confirm_matches(study, formulas, yes=yes)
        formulas, event = choose_among_outcomes(study, formulas, event, asks=asks)
        study = study.with_named_event(formulas, event) if event else choose_events(study, formulas, asks=asks)
        study = choose_time_units(study, formulas, asks=asks)
        if family == "auto" and is_count(study, formulas, asks=asks):
            family = "poisson"
            if errors == "auto":  # counts are usually overdispersed
                errors = "clustered" if study.dictionary.person else "robust"
        show_site_terms(study, formulas)
        answer = partial(
            StudyFolder.write_report,
            formulas=formulas,
            event=event,
            where=where,
            family=family,
            site_effects=site_effects,
            errors=errors,
            counts_codes=True,
            all_columns=False,
        )
        answers = answer_with_orders(study, answer, asks=asks)

    from murmur.commands.study.show import show_answers

    show_answers(answers)
    out.print(f"\nReport: [bold]{plain(study.report_file)}[/], and report.docx next to it", soft_wrap=True)
    publish = shell_command("murmur", "study", "publish", study.dictionary_file)
    out.print(f"Next, to ask real sites through a coordinator: {publish}", soft_wrap=True)
