"""Warnings about the arguments with which a run's sites have started its script."""

import re
from collections.abc import Iterator, Mapping

from murmur.protocol.arguments import UNSET, Value
from murmur.protocol.recipes.site_arguments import how_to_open
from murmur.protocol.views import RunView

from ..text.language import _
from ..text.refusals import names

# Numbers that fit a script to its machine, or decide its output. Sites are expected to differ in these.
_OF_MACHINE = re.compile(r"(^|[_.])(workers?|threads?|gpus?|devices?|local_rank|node_rank|port)(_ids?)?$")
_OF_OUTPUT = re.compile(r"(^|[_.])(log|logging|print|save)_(steps|interval|freq|every|every_n_steps|total_limit)$")


def argument_warnings(run: RunView) -> Iterator[str]:
    """Yield a sentence for each argument that differs between the sites, that may differ, or that has changed."""
    for name, by_site in run.other_arguments.items():
        if _matters(name):
            yield _(
                "The sites train with different values of the argument {name}: {values}. To give all the same, start a "
                "run with args.{name}.",
                name=name,
                values=_describe_values(by_site),
            )

    if hidden := [name for name, value in run.arguments.items() if value is None and _matters(name)]:
        yield _(
            "Each site sets its own {names}, and the run can't see if they agree. Ask them to run: {command}",
            names=", ".join(hidden),
            command=how_to_open(run.recipe.task, hidden),
        )

    for name, sites in run.changed_arguments.items():
        if _matters(name):
            yield _("The argument {name} was changed during the run at {clients}.", name=name, clients=names(sites))


def _matters(name: str) -> bool:
    return not _OF_MACHINE.search(name) and not _OF_OUTPUT.search(name)


def _describe_values(by_site: Mapping[str, Value | None]) -> str:
    sites_by_value: dict[Value | None, list[str]] = {}
    for site, value in by_site.items():
        sites_by_value.setdefault(value, []).append(site)

    words: dict[Value | None, str] = {None: _("their own"), UNSET: _("none")}
    parts = (
        _("{value} at {clients}", value=words.get(value, value), clients=names(sites))
        for value, sites in sites_by_value.items()
    )
    return "; ".join(parts)
