"""How a site refuses data that isn't what a task or a study declares: the coordinator learns the rule, no value."""

from __future__ import annotations

from collections.abc import Mapping

from .errors import ContractViolated
from .reasons import Why

NAMED = 5  # problems in one message; the rest are counted


def refuse_data(problems: Mapping[str, str]) -> None:
    """Raise ContractViolated if there are problems.

    problems: the violated rule, which leaves the site, for example "chol: outside 1 to 20"; and what only the site
    may read of it, for example the numbers of the rows, or "". A rule must not quote data.
    """
    if not problems:
        return
    named = list(problems.items())[:NAMED]
    more = f"; {len(problems) - NAMED} more" if len(problems) > NAMED else ""
    public = "; ".join(rule for rule, _ in named)
    local = "; ".join(f"{rule}: {detail}" if detail else rule for rule, detail in named)
    raise ContractViolated(
        Why.CONTRACT_VIOLATED(problems=local + more),
        public=Why.CONTRACT_VIOLATED(problems=public + more),
    )
