"""The check of accepted code: what `murmur client check` does for an installed task, but in the sandbox."""

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from typing import Any

from pydantic import TypeAdapter

from murmur.engine.task.check_result import CheckResult, red
from murmur.engine.task.job import Cancelled
from murmur.protocol.errors import MurmurError
from murmur.protocol.offers import SITE_SUBJECTS, Level, Offer
from murmur.protocol.recipe import parse_recipe

from ..checks.site_check import INSPECTION_S, SiteUnderCheck, check_messages, start_check
from ..settings import Settings
from ..site.arguments import SiteArguments
from .changes import visible
from .decisions import Trial
from .workplace import Workplace

TRIAL_S = 2 * INSPECTION_S
MAX_FINDINGS = 100
MAX_TEXT = 1000  # characters of a finding
# The subjects that the coordinator may learn. The offered code could put data into others.
SUBJECTS = SITE_SUBJECTS | frozenset(
    {"packages", "recipe", "task", "contract", "data", "data train", "data test", "names"}
    | {"model", "loss", "metrics", "evaluation", "memory", "GPU", "training"}
)
_LEVELS: tuple[Level, ...] = ("green", "yellow", "red")
_FINDING = TypeAdapter(CheckResult)


def run_trial(
    settings: Settings,
    offer: Offer,
    recipe: dict[str, Any],
    run: str,
    given_up: Callable[[], bool] = lambda: False,
    open_args: Collection[str] = (),
) -> Trial:
    """Check accepted code with a run's recipe and the site's data. Raise Cancelled if `given_up` returns True."""
    remedy = "correct it, and check the code again"
    subject = "workdir"  # of an error in the next step
    try:
        with closing(Workplace(settings, offer)) as workplace:
            subject = "recipe"
            unpinned_recipe = parse_recipe(recipe | {"task_sha256": ""})  # an offer's hash is not that of its files
            open_names = SiteArguments.of(offer.task, settings.tasks[offer.task]).with_listed(open_args).open_names
            allowed = {name: value for name, value in unpinned_recipe.args.items() if name in open_names}
            unpinned_recipe = unpinned_recipe.model_copy(update={"args": allowed})
            site = SiteUnderCheck(entry=workplace.entry, recipe=unpinned_recipe, settings=settings)
            subject = "data source"
            workplace.prepare_data()
            subject = "launcher" if settings.trainer.launcher else "sandbox"
            findings, missing = _check_confined(site, workplace, offer.requirements, given_up)
    except Cancelled:
        raise
    except MurmurError as error:
        return Trial(run=run, findings=[red(subject, error.detail, remedy)])
    except OSError as error:
        return Trial(run=run, findings=[red(subject, str(error), remedy)])
    without_files_hash = [finding for finding in findings if finding.subject != "code"]
    return Trial(run=run, findings=without_files_hash, missing=missing)


def public_levels(trial: Trial) -> dict[str, Level]:
    """Return the worst level of each subject. This is all that the coordinator learns of the findings."""
    levels: dict[str, Level] = {}
    for finding in sorted(trial.findings, key=lambda finding: _LEVELS.index(finding.level)):
        levels[finding.subject if finding.subject in SUBJECTS else "other"] = finding.level
    return dict(sorted(levels.items()))


def _check_confined(
    site: SiteUnderCheck, workplace: Workplace, requirements: Sequence[str], given_up: Callable[[], bool]
) -> tuple[list[CheckResult], list[str]]:
    """Return the findings of the check, and the requirements that are not met."""
    launcher = workplace.launcher()
    process, missing = start_check(
        launcher, site, workplace.outputs, trains=True, requirements=requirements, given_up=given_up
    )
    deadline = time.monotonic() + TRIAL_S
    findings: list[CheckResult] = []
    with closing(check_messages(process, lambda: given_up() or time.monotonic() > deadline)) as messages:
        for message in messages:
            if "facts" in message:
                return findings, missing
            if "finding" in message:  # an activity doesn't extend the limit, because any code can report one
                findings.append(_checked_finding(message["finding"]))
            if len(findings) > MAX_FINDINGS:
                break

    if given_up():
        raise Cancelled
    return [*findings, red("task", "the check did not finish", "ask the author to test the code")], missing


def _checked_finding(values: object) -> CheckResult:
    try:
        finding = _FINDING.validate_python(values)
    except ValueError:
        return red("task", "it sent an invalid result", "ask the author to test the code")
    subject, said, todo = (visible(text[:MAX_TEXT]) for text in (finding.subject, finding.said, finding.todo))
    return CheckResult(subject, finding.level, said, todo)
