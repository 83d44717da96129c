"""Warnings about the sites of a run: other code, no training data, and metrics that can't be compared."""

from __future__ import annotations

from collections.abc import Iterator

from murmur.protocol.views import RunDetail

from ..text.language import _
from ..text.refusals import names


def site_warnings(detail: RunDetail) -> Iterator[str]:
    """Sentences for the run's page and for the terminal."""
    run = detail.run
    code = detail.run.code[:12]
    if other := sorted(site for site, of in run.other_code.items() if of):
        if run.recipe.task_sha256:
            yield _("Left out while the task's code is not {code}: {clients}.", clients=names(other), code=code)
        else:
            yield _(
                'The task has other code at {clients}. Install the same files and class everywhere, or set task_sha256 = "{code}" to leave out sites with other files.',  # noqa: E501
                clients=names(other),
                code=code,
            )
    if old := sorted(site for site, of in run.other_code.items() if not of):
        yield _("Left out until their agents are upgraded, as the recipe needs: {clients}.", clients=names(old))
    if held_out := run.recipe.cohort.hold_out:
        yield _("Held out of training: {clients}. An evaluation measures the model there.", clients=names(held_out))
    if run.test_only:
        yield _(
            "No training data at {clients}: only the final version is measured there.", clients=names(run.test_only)
        )
    sites = run.best[run.metric].sites if run.metric else ()
    if sites and any(m.name == run.metric and m.sites != sites for m in detail.metrics):
        yield _(
            "Not all versions were measured at the same sites. The best is that of {clients}.", clients=names(sites)
        )
