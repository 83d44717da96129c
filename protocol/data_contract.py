"""How a site refuses data that isn't what a task or a study declares: the coordinator learns the rule, no value."""

from collections.abc import Mapping

from .errors import ContractViolated
from .reasons import Why

MAX_LISTED_PROBLEMS = 5  # in one message; the rest are only counted


def refuse_data(problems: Mapping[str, str]) -> None:
    """Raise ContractViolated if there are problems.

    The error has two messages: a detailed one for the site's staff, and a public one with only the rules.

    Args:
        problems: The details by violated rule. A rule, for example "chol: outside 1 to 20", leaves the site and must
            not quote data. Its details, for example the numbers of the rows, stay at the site and may be empty.
    """
    if not problems:
        return

    listed = list(problems.items())[:MAX_LISTED_PROBLEMS]
    remainder = f"; {len(problems) - MAX_LISTED_PROBLEMS} more" if len(problems) > MAX_LISTED_PROBLEMS else ""
    public = "; ".join(rule for rule, _ in listed)
    local = "; ".join(f"{rule}: {detail}" if detail else rule for rule, detail in listed)
    raise ContractViolated(
        Why.CONTRACT_VIOLATED(problems=local + remainder),
        public=Why.CONTRACT_VIOLATED(problems=public + remainder),
    )
