"""What a site's page and its status say about the rows of its last training."""

from collections.abc import Iterator

from murmur.protocol.row_hashes import TRAIN
from murmur.web.text.language import _

from .trained_rows import Protection, Selection, TrainedRows


def row_warnings(record: TrainedRows, min_people: int) -> Iterator[tuple[str, str]]:
    """Yield each problem with its remedy."""
    run = record.newest_run()
    by_split = record.selections_of(run)
    selections = by_split.values()
    remedy = _("they are used once about {n} rows have been added, corrected or withdrawn", n=min_people)
    if left_out := len(by_split.get(TRAIN, Selection()).left_out):
        yield (
            _(
                "run {run} left out {n} of your rows, so that a change of your prepared data singles out nobody",
                run=run,
                n=left_out,
            ),
            remedy,
        )
    if of_test := sum(len(selection.left_out) for selection in selections) - left_out:
        yield (
            _(
                "run {run} left out {n} of your test rows, so that a change of your prepared data singles out nobody",
                run=run,
                n=of_test,
            ),
            remedy,
        )
    if any(selection.protection is Protection.WITHHELD for selection in selections):
        yield (
            _("run {run} got no metrics from this site, because they would show a few test rows", run=run),
            _("your test data needs {n} people, and must change by as many", n=min_people),
        )
    if record.is_unprotected(run):
        yield (
            _("Murmur can't compare all rows of run {run} with those of earlier runs", run=run),
            _("change at least {n} patients at a time, or give Murmur data sets with an index", n=min_people),
        )
