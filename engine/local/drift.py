"""Tells whether a site's own training fits its data much better than the shared model does."""

from murmur.protocol.messages import DRIFTS
from murmur.protocol.metrics import Totals

from ..task.job import Job

LEAST_RATIO = 4.0


def drift_totals(job: Job, first_loss: float, mean_loss: float) -> Totals:
    """Return the site's yes or no in the one round that asks. A round's first loss is that of the shared model."""
    if not job.timetable.checks_drift(job.round) or not first_loss:  # a resumed round doesn't know it
        return {}
    drifts = first_loss > LEAST_RATIO * mean_loss > 0
    return {DRIFTS: (float(drifts), 1.0)}
