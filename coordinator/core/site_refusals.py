"""Explains the refusals that only a site can decide, from its rows or its script. No further attempt helps."""

import re
from collections import Counter

from murmur.protocol.reasons import SCRIPT_LIMITS, Reason, Why, as_reason, listed

from ..store import Store
from ..store.attempts import Attempt
from .earlier_sums import EarlierSums

_OF_SCRIPT = (Why.SCHEDULE_ENDS, Why.ENDLESS_ROUND, *SCRIPT_LIMITS)
_ERRORS_OF_CODE = ("trainer_failed", "operator_error")
_IN_A_LINE = re.compile(r"\b(?!Dist|Connection|Timeout|OS)\w+Error\b.*, line \d")


def why_script_cannot_train(attempt: Attempt) -> Reason | None:
    """Return why an attempt ends although enough sites remain: one has found a limit of the script that all run."""
    reasons = (reason for part in attempt.parts if part.reason for reason in as_reason(part.reason).with_nested())
    return next((reason for reason in reasons if reason.code in _OF_SCRIPT), None)


def has_repeated_error(store: Store, attempt: Attempt) -> bool:
    """Return whether an attempt's sites have had an error of the code that the round has already seen, at any site."""
    failures = Counter(store.rounds.site_failures(attempt.key))
    reasons = (as_reason(part.reason) for part in attempt.parts if part.reason)
    return any(failures[reason] > 1 and _is_error_of_code(reason) for reason in reasons)


def _is_error_of_code(reason: Reason) -> bool:
    """A process that was killed or has run out of memory names no line, and a connection may come back."""
    if reason.code is not Why.SITE_FAILED or reason.values["error"] not in _ERRORS_OF_CODE:
        return False
    return _IN_A_LINE.search(reason) is not None


def why_refused_for_data(store: Store, attempt: Attempt) -> Reason | None:
    """Return why a failed attempt ends its run, if sites have refused it for their rows or their weights."""
    refusals = {
        part.client: reason
        for part in attempt.parts
        for reason in as_reason(part.reason).with_nested()
        if reason.code in (Why.FEW_ROWS_DIFFER, Why.WEIGHTS_DIFFER)
    }
    if not refusals:
        return None

    first = next(iter(refusals.values()))
    run = first.values["run"]
    earlier_sums = EarlierSums(store, attempt)
    sums_of_run = (earlier for earlier in earlier_sums.all if earlier.attempt.key.run == run)
    what = earlier_sums.remedy(next(sums_of_run, None))
    if first.code is Why.WEIGHTS_DIFFER:
        return Why.OTHER_WEIGHTS(run=run, setting=first.values["setting"], what=what)

    clients = [client for client, reason in refusals.items() if reason.code is Why.FEW_ROWS_DIFFER]
    return Why.ROWS_CHANGED(clients=listed(clients), n=first.values["n"], run=run, what=what)
