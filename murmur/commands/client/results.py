"""`murmur client results`: how the models do on this site's test data."""

from contextlib import closing
from typing import Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.model.evaluate import print_section
from murmur.commands.options import Json
from murmur.commands.output import USAGE, exit_on_error, fail, out, plain, print_json


def results(
    run: Annotated[str, typer.Argument(help="only this run, with all versions")] = "",
    release: Annotated[
        bool, typer.Option("--release", help='with share_results = "ask": share this evaluation\'s main metrics')
    ] = False,
    directory: Site = HERE,
    json_: Json = False,
) -> None:
    """Show the metrics of versions and evaluations on this site's test data, beside the federation's."""
    from murmur.clients.settings import load_settings
    from murmur.clients.site.record import FILE, Record
    from murmur.clients.site.results import own_results
    from murmur.commands.client.study import recorded_link

    with exit_on_error(), closing(Record(directory / FILE)) as record:
        settings = load_settings(directory)
        with recorded_link(settings) as link:
            # The site's own figures come from its record. The link only fetches the federation's.
            runs = own_results(record, link, run)
        if release:
            # Only the results of an evaluation name a model.
            if not (run and runs[0].model and settings.share_results == "ask"):
                fail('--release needs the run of an evaluation, and share_results = "ask" in the policy', USAGE)
            record.release(runs[0].model)  # lets later evaluations of this model name the site's metrics
        if json_:
            return print_json({measured.run: record.measurements(measured.run) for measured in runs})

    for measured in runs:
        print_section(measured.section)
        if measured.model:
            out.print(f"Run: {plain(measured.run)}\n\n", end="")
    if not runs:
        out.print("No results yet.")
    elif release:
        out.print("The model's next evaluation may name this site's main metrics.")
