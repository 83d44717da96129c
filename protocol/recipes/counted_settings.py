"""Which of a run's settings count: for a site's approval of the run, and for whether two of its updates are the same.

Sites have stored digests of both, so no row may change.
"""

from collections.abc import Mapping
from enum import Flag, auto
from typing import Any


class Purpose(Flag):
    NONE = 0
    APPROVAL = auto()
    UPDATE = auto()


# Any other setting counts for both.
_COUNTS_ONLY_FOR = {
    # They change during a run.
    "train.lr": Purpose.UPDATE,
    # So do these. And the first round of `auto` is close to that of FedAvg, however it divides its epochs.
    "controls": Purpose.NONE,
    "count": Purpose.NONE,
    "timetable": Purpose.NONE,
    "train.first_passes": Purpose.APPROVAL,
    "train.total_epochs": Purpose.APPROVAL,
    # They change no update.
    "late": Purpose.APPROVAL,
    "metrics": Purpose.APPROVAL,
    "weighting": Purpose.APPROVAL,
    # They only change its rounding.
    "train.compile": Purpose.APPROVAL,
    "train.micro_batch": Purpose.APPROVAL,
    # They may have no effect.
    "args": Purpose.APPROVAL,
    "task_options": Purpose.APPROVAL,
    "train.flower": Purpose.APPROVAL,
}


def counted(settings: Mapping[str, Any], purpose: Purpose) -> dict[str, Any]:
    """Return those of these settings that count for a purpose. They have the names of `Assignment.settings`.

    For example, of `{"metrics": ["loss"], "train": {"lr": 0.1}}`, only the metrics count for an approval, and only the
    rate for an update.
    """

    def keep(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
        return {
            name: value for name, value in values.items() if purpose in _COUNTS_ONLY_FOR.get(prefix + name, purpose)
        }

    return keep(settings) | {"train": keep(settings["train"], "train.")}
