"""`murmur model evaluate`: measures a model at the sites."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands import completion
from murmur.commands.connection import Data, connected, naming_data_in_remedy
from murmur.commands.options import Json
from murmur.commands.output import err, exit_on_error, out, plain, print_json, print_table

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.evaluation.results import Evaluation
    from murmur.protocol.views import RunView
    from murmur.web.paper.parts import Section


def evaluate(
    model: Annotated[
        str, typer.Argument(help="a version, as for `show`, or a safetensors file", autocompletion=completion.versions)
    ],
    against: Annotated[str, typer.Option(help="another version or file, for paired differences")] = "",
    site: Annotated[
        list[str] | None, typer.Option(help="pool this site; repeat it \\[default: those that measured the version]")
    ] = None,
    external: Annotated[
        list[str] | None, typer.Option(help="a site that only reports by name \\[default: cohort.hold_out]")
    ] = None,
    only_external: Annotated[bool, typer.Option("--only-external", help="pool no sites")] = False,
    task: Annotated[str, typer.Option(help="the task, for a file")] = "",
    alert_rate: Annotated[
        list[float] | None,
        typer.Option(help="find the threshold that flags this share of the examples \\[default: 0.001, 0.01, 0.05]"),
    ] = None,
    specificity: Annotated[
        list[float] | None, typer.Option(help="find the threshold with this specificity, such as 0.95; repeatable")
    ] = None,
    figures: Annotated[Path | None, typer.Option(help="folder for the plots as SVG files")] = None,
    data: Data = None,
    json_: Json = False,
    any_code: Annotated[
        bool, typer.Option("--any-code", help="measure even if the task's code has changed since the training")
    ] = False,
) -> None:
    """Measure a version or a file on the sites' test data, with intervals. It trains nothing and creates no version."""
    from murmur.web.paper.evaluation import evaluation_section
    from murmur.web.paper.parts import Figure

    pooled_sites = () if only_external else site  # None lets the coordinator choose
    with exit_on_error(), connected(data) as client, naming_data_in_remedy(data):
        start = partial(
            client.start_evaluation,
            model,
            against=against,
            task=task,
            sites=pooled_sites,
            external=external,
            alert_rates=alert_rate or (),
            specificities=specificity or (),
            any_code=any_code,
        )
        present = {known.id for known in client.clients() if known.online and not known.waits}
        evaluation = _evaluate(client, start, replaceable=present if pooled_sites is None else set())

        section = evaluation_section(evaluation)
        if not json_ and (difference := _describe_difference(client, evaluation)):
            section = replace(section, notes=[*section.notes, difference])
        if not json_ and not any_code:
            section = replace(section, warnings=[*section.warnings, *_sites_without_files(client, evaluation)])
        for part in section.parts:
            if figures and isinstance(part, Figure):
                figures.mkdir(parents=True, exist_ok=True)
                (figures / f"{part.name}.svg").write_text(part.svg)

    if json_:
        print_json(evaluation.model_dump(mode="json"))
    else:
        print_section(section)


def _evaluate(client: Client, start: Callable[[], str], replaceable: set[str]) -> Evaluation:
    """Start an evaluation and wait for its result.

    If one of the `replaceable` sites goes away meanwhile, the coordinator chooses the sites again.
    """
    from murmur.client.run_stops import stop_unless_over
    from murmur.protocol.reasons import Why
    from murmur.web.paper.evaluation import notes_on_sites
    from murmur.web.run.wait_log import watch_aloud

    run = start()
    err.print(f"Started {run}.")
    started = client.evaluation(run, wait=False)
    for note in notes_on_sites(started):
        err.print(plain(note), soft_wrap=True)

    may_explain_code = bool(started.against)
    for event in watch_aloud(client, run):
        if not event.data.get("reason"):
            continue
        detail = client.run(run, rounds=1)
        if may_explain_code and any(wait.why.code is Why.AWAITS_CODE for wait in detail.waits):
            err.print("A site needs the code of both models. Its staff find it with `murmur client code list`.")
            may_explain_code = False
        gone = replaceable & {
            wait.client for wait in detail.waits if wait.why.code in (Why.OFFLINE, Why.AGENT_SHUT_DOWN)
        }
        if gone and stop_unless_over(client, run):
            err.print(f"{', '.join(sorted(gone))} went offline, so the sites are chosen again.")
            return _evaluate(client, start, replaceable - gone)
    return client.evaluation(run)


def _runs_of_models(client: Client, evaluation: Evaluation) -> list[RunView]:
    from murmur.protocol.errors import NotFound

    versions = (evaluation.name, evaluation.against_name)
    run_ids = dict.fromkeys(version.partition("@")[0] for version in versions if "@" in version)
    try:
        return [client.run(run_id, rounds=0).run for run_id in run_ids]
    except NotFound:  # a file with such a name
        return []


def _sites_without_files(client: Client, evaluation: Evaluation) -> Iterator[str]:
    """Yield a warning for each model whose settings files and further modules some of the sites have never had."""
    for run in _runs_of_models(client, evaluation):
        with_files = {site for by_use in run.files.values() for sites in by_use.values() for site in sites}
        if with_files and (others := sorted({*evaluation.cohort} - with_files)):
            yield (
                f"{run.id} was not trained at {', '.join(others)}, so it was measured there with the present "
                f"{', '.join(sorted(run.files)[:3])}. Check that these files are as they were for that run."
            )


def _number_of(run: RunView, evaluation: Evaluation) -> int:
    versions = (name.partition("@") for name in (evaluation.name, evaluation.against_name))
    return next(int(number) for run_id, _, number in versions if run_id == run.id)


def _describe_difference(client: Client, evaluation: Evaluation) -> str:
    """Return in what the trainings of two compared models differ; "" unless they are versions of two runs."""
    from murmur.web.pages.differences import differences_between
    from murmur.web.pages.run_labels import NOTES, SEED

    runs = _runs_of_models(client, evaluation)
    if len(runs) < 2:
        return ""

    keys = [key for key in differences_between(runs) if key not in (*NOTES, SEED)]
    first, second = (client.lineage(run.id, _number_of(run, evaluation)).origin for run in runs)
    if first != second:
        keys.append("the model that they started from")
    if keys:
        return f"The two runs differ in: {'; '.join(keys)}."
    if not runs[0].training_data or runs[0].training_data != runs[1].training_data:
        return ""

    same = "The two runs had the same code, settings and training rows."
    rounds = {version.partition("@")[2] for version in (evaluation.name, evaluation.against_name)}
    if len(rounds) > 1:
        return f"{same} The models are from different rounds, and their seeds or first weights may differ."
    return f"{same} Only their seeds or first weights differ."


def print_section(section: Section) -> None:
    """Print the title, tables and notes of a report's section, and its warnings in yellow."""
    from murmur.web.paper.parts import Table

    out.print(f"[bold]{plain(section.title)}[/]\n", soft_wrap=True)
    for part in section.parts:
        if isinstance(part, Table):
            header = [plain(cell) for cell in part.rows[0]]
            print_table(plain(part.caption), header, part.rows[1:])
            out.print()
    for note in (*section.notes, *section.warnings):
        out.print(plain(note), soft_wrap=True, style="yellow" if note in section.warnings else "")
