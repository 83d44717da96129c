"""Keeps the troubles of a trial pass from the user, because they say nothing about the training itself."""

import warnings
from collections.abc import Callable, Generator
from contextlib import contextmanager

import torch

from murmur.protocol.errors import OperatorError

from ..task.check_result import CheckResult, green, log_finding
from ..task.error_text import headline
from .ranks import out_of_memory


@contextmanager
def skipped_if_failing(
    subject: str, claim: str, report: Callable[[CheckResult], None] = log_finding
) -> Generator[None]:
    """End the block with a finding if it runs out of memory, or if the task's code can't take its examples.

    Murmur's own refusals pass. The block must not communicate with other ranks, which would wait for this one.

    Args:
        subject: That of the finding.
        claim: What the block checks, as a clause.
    """
    try:
        yield
    except OperatorError:
        raise
    except Exception as error:  # training reports the error if it happens there too
        failure = f"a trial with a few examples failed: {headline(error)}"
        reason = "there is too little memory" if out_of_memory(error) else failure
        report(green(subject, f"it was not checked that {claim}, because {reason}"))


@contextmanager
def without_warnings() -> Generator[None]:
    """Hide Python's warnings inside the block. Those that torch gives only once are left for a real pass."""
    warned_always = torch.is_warn_always_enabled()
    torch.set_warn_always(True)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        torch.set_warn_always(warned_always)
