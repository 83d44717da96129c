"""`murmur client check` for an open task: its sandbox, and the code that was accepted last."""

from contextlib import closing

from murmur.engine.task.check_result import Report, green, red, yellow

from ..checks.connection_check import check_connection
from ..checks.site_check import SiteUnderCheck, check_policy
from ..site.record import FILE, Record
from .decisions import SiteOffers
from .trial import run_trial
from .workplace import find_sandbox_problem


def check_open_task(site: SiteUnderCheck, report: Report) -> None:
    """Add the results for the site's open task to the report. Nothing is sent, and nothing is recorded."""
    settings = site.settings
    if settings is None:
        return report.add(red("task", "only an enrolled client has open tasks", "use murmur client task open"))

    check_policy(site, report)
    if problem := find_sandbox_problem(settings):
        return report.add(red("sandbox", problem, "correct it, and restart the agent"))
    if not settings.trainer.confine:
        report.add(yellow("sandbox", "offered code can read this site's key", "remove [trainer] confine = false"))
    elif not settings.trainer.launcher:
        report.add(green("sandbox", "a test reached neither a dummy key nor the network"))

    with closing(Record(settings.directory / FILE)) as record:
        offers = SiteOffers(record)
        accepted = offers.last_accepted(site.recipe.task)
        offer = offers.files(accepted.sha256) if accepted and accepted.may_run(settings.policy) else None
    if accepted and offer:
        report.add(green("offer", f"{accepted.short_hash} was accepted last"))
        trial = run_trial(settings, offer, site.recipe.model_dump(mode="json"), run="")
        report.add(*trial.findings)
        report.facts["gpus_unusable"] = trial.unused_gpus is not None
    else:
        report.add(yellow("offer", "no code is accepted yet", "the agent checks offered code once you accept it"))
    check_connection(settings, report)
