"""`murmur study`: the dictionary that all sites of a study share."""

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.connection import Data, connected
from murmur.commands.options import Json, parse_values
from murmur.commands.output import USAGE, exit_on_error, fail, out, plain, print_json, print_table, shell_command
from murmur.commands.run.group import Timeout
from murmur.commands.study.local import FAMILY_CHOICE, try_
from murmur.commands.table import show_imported
from murmur.protocol.formula_syntax import all_of

if TYPE_CHECKING:
    from murmur.tables.columns import Column
    from murmur.tables.study import Study

DIFFERENCES_HELP = """
If two results differ by only a few people, subtracting them reveals these
people's values. This happens when a column has a few missing values.
What does your consortium want then?

  pad  Sites leave out a few more people. Results change slightly, and say so.
  log  Results are exact, and can reveal those people. You get a warning, and
       each site logs it. Choose this only under a data use agreement.
"""

study = typer.Typer(help="Studies on tables of several sites.", no_args_is_help=True, suggest_commands=False)
study.command("try")(try_)


@study.command()
def new(
    file: Annotated[Path, typer.Argument(help="study.toml to write")],
    from_: Annotated[
        Path, typer.Option("--from", help="REDCap data dictionary, Table Schema, SPSS, Stata or SAS file, or a table")
    ],
    outcome: Annotated[str, typer.Option(help="column to predict")] = "",
    ask: Annotated[bool, typer.Option(help="ask for the unit of each number, and whether to pad")] = True,
) -> None:
    """Create a study's dictionary from an existing one, or propose one from a table. Free text is left out."""
    from murmur.tables.dictionaries import import_dictionary
    from murmur.tables.study import make_study, study_name, study_text

    if file.exists():
        fail(f"{file} exists: name another file, or delete it")

    with exit_on_error():
        imported = import_dictionary(from_)
        columns = _ask_for_units(imported.columns) if ask else imported.columns
        dictionary = make_study(study_name(file.stem), columns, outcome, person=imported.person)
        if ask:
            dictionary = dictionary.model_copy(update={"differences": _ask_for_differences()})
        file.write_text(study_text(dictionary), encoding="utf-8")

    show_imported(imported)
    for name, gap in _find_gaps(dictionary).items():
        out.print(f"{plain(name)} has no {gap}: add it in {plain(file)}", soft_wrap=True)
    publish_command = shell_command("murmur", "study", "publish", file)
    out.print(f"{plain(file)} has {len(columns)} columns. Review it. Next: {publish_command}", soft_wrap=True)


def _ask_for_units(proposed: dict[str, Column]) -> dict[str, Column]:
    """Prompt for the unit of each numeric column, and return all columns with the answers.

    If a script's input runs out of answers, the remaining columns keep their proposed units.
    """
    columns = {**proposed}
    for name, column in proposed.items():
        if column.type in ("number", "whole"):
            title = f"{name} ({column.label})" if column.label else name
            unit = _prompt(f"unit of {title}, - for none", default=column.unit or "-")
            if unit is None:
                out.print("\nno answer: the remaining units stay as proposed")
                break
            columns[name] = column.model_copy(update={"unit": "" if unit == "-" else unit})
    return columns


def _ask_for_differences() -> str:
    """Explain the two values of the dictionary's key `differences`, and return the chosen one."""
    out.print(DIFFERENCES_HELP)
    while answer := _prompt("pad or log", default="pad"):
        if answer.lower() in ("pad", "log"):
            return answer.lower()
    out.print("\nno answer: the study uses pad")
    return "pad"


def _prompt(question: str, default: str) -> str | None:
    """Return the answer to a question, or None if a script's input has run out."""
    try:
        return typer.prompt(question, default=default, type=str).strip()
    except typer.Abort:
        if sys.stdin.isatty():  # a person has cancelled
            raise
        return None


@study.command()
def check(file: Annotated[Path, typer.Argument(help="study.toml")], json_: Json = False) -> None:
    """Show a study's columns and what is missing in its dictionary."""
    from murmur.tables.study import load_study

    with exit_on_error():
        dictionary = load_study(file)
    gaps = _find_gaps(dictionary)
    if json_:
        print_json(
            {"name": dictionary.name, "sha256": dictionary.sha256, "columns": [*dictionary.columns], "lacks": gaps}
        )
        return

    rows = [
        [name, column.type, column.unit, _describe_values(column), gaps.get(name, "")]
        for name, column in dictionary.columns.items()
    ]
    print_table(f"{dictionary.name}, {dictionary.sha256[:12]}", ["column", "type", "unit", "values", "missing"], rows)
    if not dictionary.outcome:
        out.print("no outcome is named: set outcome = … above [columns]")


Target = Annotated[str, typer.Argument(metavar="STUDY", help="name of a published study, or study.toml")]
MergeRare = Annotated[bool, typer.Option(help="merge a rare level with a neighbour, instead of refusing")]
Maps = Annotated[
    list[Path] | None,
    typer.Argument(help="map.toml of each site, to use tables on this machine instead of a coordinator"),
]
Watch = Annotated[
    bool | None,
    typer.Option("--watch/--no-watch", help="wait for the result \\[default: at a terminal]", show_default=False),
]
Sites = Annotated[
    list[str] | None, typer.Option("--site", help="site to include; repeatable \\[default: all that are ready]")
]
Description = Annotated[str, typer.Option(help="purpose, which sites read before they approve")]
Where = Annotated[list[str] | None, typer.Option(help="condition for rows, as in 'age >= 65'; repeatable")]
Plot = Annotated[Path | None, typer.Option(help="file for the plot (.svg)")]
Paragraph = Annotated[bool, typer.Option("--paragraph", help="print a regression as a paragraph for a paper")]
Csv = Annotated[Path | None, typer.Option(help="file for the results (.csv)")]
Save = Annotated[
    Path | None, typer.Option("--out", help="file for the model: .safetensors, or .json for xgboost and shap")
]


@study.command()
def publish(file: Annotated[Path, typer.Argument(help="study.toml")], data: Data = None, json_: Json = False) -> None:
    """Publish a study's dictionary on the coordinator. Sites accept each new version before they take part again."""
    from murmur.tables.study import load_study

    with exit_on_error(), connected(data) as client:
        dictionary = load_study(file)
        view = client.publish_study(dictionary.name, dictionary.values)

    if json_:
        return print_json(view.model_dump(mode="json", exclude={"values"}))
    out.print(f"[bold]{plain(view.name)}[/] is published, with the dictionary {view.sha256[:12]}")
    for name, gap in _find_gaps(dictionary).items():
        out.print(f"{plain(name)} has no {gap}: a table in another unit can't be detected", soft_wrap=True)
    invite_command = shell_command("murmur", "coordinator", "invite", "NAME", data=data)
    status_command = shell_command("murmur", "study", "status", view.name, data=data)
    out.print(f"Invite sites with `{invite_command}`; then: {status_command}", soft_wrap=True)


@study.command()
def status(target: Target, data: Data = None, json_: Json = False) -> None:
    """Show which sites are ready for a study, and its runs. It never shows a site's values."""
    from murmur.commands.study.runs import name_of
    from murmur.commands.study.status import show_status

    with exit_on_error(), connected(data) as client:
        name = name_of(target)
        show_status(client.study(name), owner=client.study_owner(name), data=data, as_json=json_)


@study.command()
def release(target: Target, site: Sites = None, data: Data = None, json_: Json = False) -> None:
    """Freeze the sites and their rows for further results. Sites join or leave in groups of three or more."""
    from murmur.commands.study.runs import name_of
    from murmur.commands.study.status import describe_release

    with exit_on_error(), connected(data) as client:
        new_release = client.study(name_of(target)).release(site or ())
    if json_:
        return print_json(new_release.model_dump(mode="json"))
    out.print(plain(describe_release(new_release)), soft_wrap=True)


@study.command()
def stats(
    target: Target,
    maps: Maps = None,
    by: Annotated[str, typer.Option(help="column with the groups of a Table 1, or an expression")] = "",
    where: Where = None,
    columns: Annotated[str, typer.Option(help="columns to describe, with commas between them \\[default: all]")] = "",
    tests: Annotated[bool, typer.Option("--tests", help="add p-values for differences between the groups")] = False,
    by_site: Annotated[bool, typer.Option("--by-site", help="a column for each site that shares its totals")] = False,
    watch: Watch = None,
    timeout: Timeout = None,
    csv: Csv = None,
    data: Data = None,
    json_: Json = False,
    description: Description = "",
) -> None:
    """Describe the columns of a study from masked sums over its sites, also by group."""
    from murmur.commands.study.runs import answer, write_files
    from murmur.commands.study.show import show_result
    from murmur.protocol.questions import StatsQuestion
    from murmur.study_results import check_files

    column_names = [name.strip() for name in columns.split(",")] if columns else []

    def print_undescribed_columns(dictionary: Study) -> None:
        """Name the columns that are skipped when all are to be described."""
        if json_ or column_names:
            return
        from murmur.studies.plan import undescribable

        if undescribed := undescribable(dictionary):
            out.print(f"not described, because they have no range or categories: {plain(', '.join(undescribed))}")

    watch = _should_wait(watch, writes_file=bool(csv))
    with exit_on_error():
        # Refuse an unsuitable output file before the analysis starts.
        check_files("statistics", csv=csv)
        question = StatsQuestion(by=by, where=all_of(where or ()), columns=column_names, tests=tests, by_site=by_site)
        summary = answer(
            target,
            question,
            maps or (),
            description=description,
            watch=watch,
            timeout_s=timeout,
            data=data,
            as_json=json_,
            introduce=print_undescribed_columns,
        )
        if summary:  # None if the run has only been started
            write_files(summary, csv=csv, plot=None, save=None)
            show_result(summary, as_json=json_)


@study.command()
def survival(
    target: Target,
    formula: Annotated[str, typer.Argument(help="for example 'Surv(days, died) ~ arm'; '~ 1' for one curve")],
    maps: Maps = None,
    where: Where = None,
    event: Annotated[str, typer.Option(help="category that is the event \\[default: the dictionary's]")] = "",
    times: Annotated[str, typer.Option(help="times to report, as in 30,90,365; the plot ends at the last")] = "",
    merge_rare: MergeRare = True,
    watch: Watch = None,
    timeout: Timeout = None,
    csv: Csv = None,
    plot: Plot = None,
    data: Data = None,
    json_: Json = False,
    description: Description = "",
) -> None:
    """Estimate Kaplan-Meier curves with intervals and numbers at risk, and the log-rank test stratified by site."""
    from murmur.commands.study.runs import answer, write_files
    from murmur.commands.study.show import show_result
    from murmur.protocol.questions import SurvivalQuestion
    from murmur.study_results import check_files

    try:
        report_times = [float(time) for time in times.split(",")] if times else []
    except ValueError:
        fail("--times needs numbers with commas between them, as in 30,90,365")

    watch = _should_wait(watch, writes_file=bool(csv or plot))
    with exit_on_error():
        # Refuse unsuitable output files before the analysis starts.
        check_files("survival", csv=csv, plot=plot)
        question = SurvivalQuestion(
            formula=formula, where=all_of(where or ()), event=event, times=report_times, merge_rare=merge_rare
        )
        curves = answer(
            target,
            question,
            maps or (),
            description=description,
            watch=watch,
            timeout_s=timeout,
            data=data,
            as_json=json_,
        )
        if curves:  # None if the run has only been started
            write_files(curves, csv=csv, plot=plot, save=None)
            show_result(curves, as_json=json_)


@study.command()
def fit(
    target: Target,
    formula: Annotated[
        str, typer.Argument(help="as in R: 'ill ~ age * sex'; curves, trees and networks default to all columns")
    ] = "",
    maps: Maps = None,
    family: Annotated[
        str, typer.Option(click_type=FAMILY_CHOICE, help="poisson for counts, cox for the time until the outcome")
    ] = "auto",
    event: Annotated[str, typer.Option(help="category of the outcome to model \\[default: the dictionary's]")] = "",
    time: Annotated[str, typer.Option(help="column with the time until the outcome \\[default: the study's]")] = "",
    where: Where = None,
    site_effects: Annotated[
        bool, typer.Option("--site-effects", help="fit an intercept for each site, and report heterogeneity")
    ] = False,
    errors: Annotated[
        str, typer.Option(help="model, robust, clustered (by person), sites (clustered by site) or scaled")
    ] = "auto",
    weights: Annotated[str, typer.Option(help="column or expression that weights the rows")] = "",
    by_site: Annotated[
        bool, typer.Option("--by-site", help="add site effects, and the estimates of sites that share their totals")
    ] = False,
    merge_rare: MergeRare = True,
    trees: Annotated[bool, typer.Option("--trees", help="boosted trees instead of a regression")] = False,
    curves: Annotated[bool, typer.Option("--curves", help="additive curves instead of a regression")] = False,
    network: Annotated[bool, typer.Option("--network", help="a small neural network instead of a regression")] = False,
    hold_out: Annotated[bool, typer.Option(help="test curves, trees or a network on a fifth of the rows")] = True,
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", help="option of trees as key=value: rounds, together, depth, rate or bins; repeatable"),
    ] = None,
    name: Annotated[str, typer.Option(help="name of the model \\[default: the study's]")] = "",
    watch: Watch = None,
    timeout: Timeout = None,
    csv: Csv = None,
    plot: Plot = None,
    save: Save = None,
    paragraph: Paragraph = False,
    data: Data = None,
    json_: Json = False,
    description: Description = "",
) -> None:
    """Fit a regression, curves, trees or a network from masked sums over a study's sites."""
    from murmur.commands.study.runs import answer, write_files
    from murmur.commands.study.show import show_result
    from murmur.protocol.questions import FitQuestion, RiskQuestion
    from murmur.study_results import check_files

    if formula.endswith(".toml"):  # the formula was omitted, so the first map has taken its place
        maps = [Path(formula), *(maps or ())]
        formula = ""

    # Each of these flags asks for a risk model instead of a regression.
    risk_kinds = [kind for kind, is_set in (("curves", curves), ("trees", trees), ("network", network)) if is_set]
    chooses_family = family != "auto" or bool(time)
    if len(risk_kinds) > 1 or (risk_kinds and chooses_family):
        fail("use only one of --curves, --trees, --network and --family or --time")
    if risk_kinds and (where or site_effects or by_site or weights or errors != "auto" or not merge_rare):
        fail("--where, --site-effects, --by-site, --errors, --weights and --no-merge-rare are for regressions")
    if set_ and not trees:
        fail("--set is for --trees", USAGE)
    if risk_kinds and paragraph:
        fail("--paragraph is for regressions", USAGE)
    if not formula and not risk_kinds:
        fail("give a formula, for example 'ill ~ age + sex', or use --curves, --trees or --network")

    watch = _should_wait(watch, writes_file=bool(csv or plot or save))
    with exit_on_error():
        # Refuse unsuitable output files before the analysis starts.
        check_files(risk_kinds[0] if risk_kinds else "regression", csv=csv, plot=plot, save=save)
        if risk_kinds:
            options = parse_values(set_)
            question = RiskQuestion(
                kind=risk_kinds[0], formula=formula, event=event, hold_out=hold_out, options=options
            )
        else:
            question = FitQuestion(
                formula=formula,
                where=all_of(where or ()),
                family=family,
                event=event,
                time=time,
                site_effects=site_effects,
                errors=errors,
                weights=weights,
                by_site=by_site,
                merge_rare=merge_rare,
            )

        model = answer(
            target,
            question,
            maps or (),
            name=name,
            description=description,
            watch=watch,
            timeout_s=timeout,
            data=data,
            as_json=json_,
        )
        if model:  # None if the run has only been started
            write_files(model, csv=csv, plot=plot, save=save)
            show_result(model, as_json=json_, as_paragraph=paragraph)


@study.command()
def result(
    version: Annotated[str, typer.Argument(help="RUN, NAME@ALIAS, NAME or a pulled file (.safetensors)")],
    watch: Watch = None,
    csv: Csv = None,
    plot: Plot = None,
    save: Save = None,
    paragraph: Paragraph = False,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show the result of an earlier run."""
    from murmur.commands.study.runs import find_result, write_files
    from murmur.commands.study.show import show_result

    with exit_on_error():
        _, earlier_result = find_result(version, data, wait=_should_wait(watch), show_progress=not json_)
        if paragraph and earlier_result.kind != "regression":
            fail("--paragraph is for regressions", USAGE)
        write_files(earlier_result, csv=csv, plot=plot, save=save)
        show_result(earlier_result, as_json=json_, as_paragraph=paragraph)


@study.command()
def report(
    target: Target,
    to: Annotated[Path, typer.Option("--out", help="new or empty folder")],
    maps: Maps = None,
    questions: Annotated[
        Path | None, typer.Option(help="questions.toml to ask \\[default: report the results of the current release]")
    ] = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Write a report as HTML and Word, with CSV and SVG files, and the questions that repeat it."""
    from murmur.commands.study.runs import explain_interruption, name_of
    from murmur.study import LocalStudy
    from murmur.web.paper.report import report_sections

    with exit_on_error(), ExitStack() as stack:
        if maps:
            analyses = LocalStudy(target, maps)
        else:
            client = stack.enter_context(connected(data))
            analyses = client.study(name_of(target))
            if questions:
                status_command = shell_command("murmur", "study", "status", analyses.name, data=data)
                stack.enter_context(explain_interruption(f"A run that has started continues. See {status_command}"))
        # This runs the analyses in `questions` again, or else takes the stored results, and writes all files.
        results = analyses.report(to, questions)

    if json_:
        return print_json([study_result.to_dict() for study_result in results])
    for number, report_section in enumerate(report_sections(results), 1):
        out.print(f"{number}. {plain(report_section.title)}", soft_wrap=True)
        for warning in report_section.warnings:
            out.print(plain(warning), soft_wrap=True, style="yellow")
    out.print(f"wrote {plain(to / 'report.html')}, report.docx, questions.toml, and CSV and SVG files", soft_wrap=True)


@study.command()
def mock(
    file: Annotated[Path, typer.Argument(help="study.toml")],
    rows: Annotated[int, typer.Option(help="number of rows, at most 100,000")] = 200,
    to: Annotated[Path, typer.Option("--out", help="CSV file to write")] = Path("mock.csv"),
) -> None:
    """Write invented rows from a study's dictionary, to test a task without seeing any data."""
    from murmur.tables.mock import assumed_ranges, write_mock_table
    from murmur.tables.study import load_study

    if to.suffix.lower() != ".csv":
        fail("the rows are written as CSV: give --out a name that ends in .csv", USAGE)

    with exit_on_error():
        if to.exists():
            fail(f"{to} exists: name another file with --out, or delete it")
        dictionary = load_study(file)
        write_mock_table(dictionary, rows, to)

    for name, assumed_range in assumed_ranges(dictionary).items():
        out.print(f"{plain(name)} has no range, so its values are from {assumed_range}", soft_wrap=True)
    out.print(f"wrote {plain(to)} with {rows:,} invented rows", soft_wrap=True)


def _should_wait(watch: bool | None, *, writes_file: bool = False) -> bool:
    """Return whether a command waits for its result: as --watch or --no-watch says, or else at a terminal."""
    if watch is False and writes_file:
        fail("a file needs the result: omit --no-watch, or write it later with murmur study result", USAGE)
    if watch is None:
        return writes_file or sys.stdout.isatty()
    return watch


def _find_gaps(dictionary: Study) -> dict[str, str]:
    """Return what each incomplete numeric column lacks: "unit", "range" or "unit, range".

    Without a unit and a range, a table in another unit can't be told from a correct one.
    """
    gaps: dict[str, str] = {}
    for name, column in dictionary.columns.items():
        if column.type not in ("number", "whole"):
            continue
        missing: list[str] = []
        if not column.unit:
            missing.append("unit")
        if not column.range:
            missing.append("range")
        if missing:
            gaps[name] = ", ".join(missing)
    return gaps


def _describe_values(column: Column) -> str:
    """Return a column's range, such as "0 to 120", or else its categories."""
    if column.range:
        return " to ".join(f"{bound:g}" for bound in column.range)
    if column.date_range:
        return " to ".join(column.date_range)
    return ", ".join(column.categories)
