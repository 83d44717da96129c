"""Warnings about the sites of a run: other code or names, omitted or missing data, and incomparable metrics."""

from collections.abc import Iterator

from murmur.protocol.reasons import Why, as_reason
from murmur.protocol.script_warnings import Warn
from murmur.protocol.site_code import digest_of, short_hash
from murmur.protocol.views import RunDetail, RunView
from murmur.protocol.views.runs import NameDifference

from ..text.language import _
from ..text.reasons import translate_reason
from ..text.refusals import names
from .argument_warnings import argument_warnings
from .attention import majority_warning, overfitting_warning
from .late_sites import slow_site_warnings
from .loaded_code import loaded_code_warnings
from .settings import RunSettings
from .training_data import data_warnings


def site_warnings(detail: RunDetail) -> Iterator[str]:
    """Yield the warnings about a run's sites as sentences, for the run's page and for the terminal."""
    run = detail.run
    code_hash = short_hash(run.code)

    if run.state == "finished" and (warning := majority_warning(run.latest)):
        yield warning
    if run.state == "finished" and (warning := _overfitting(run)):
        yield warning

    yield from RunSettings.of(run).warnings()
    if run.why_model_replaced:
        yield translate_reason(run.why_model_replaced)

    if run.code and run.model_code and not run.model_code.startswith(digest_of(run.code)):
        yield _(
            "The sites train with other code ({code}) than the first model came from ({model_code}). Install the "
            "changed files at the sites, or start the run with --offer.",
            code=code_hash,
            model_code=short_hash(run.model_code),
        )

    with_other_code = sorted(site for site, site_hash in run.other_code.items() if site_hash)
    if with_other_code:
        if run.recipe.task_sha256:
            yield _(
                "Left out while the task's code is not {code}: {clients}.",
                clients=names(with_other_code),
                code=code_hash,
            )
        else:
            yield _(
                'The task has other code at {clients}. Install the same files and class everywhere, or set task_sha256 = "{code}" to leave out sites with other files.',  # noqa: E501
                clients=names(with_other_code),
                code=code_hash,
            )

    waited_for = {wait.client for wait in detail.waits}  # these are shown with their reasons already
    has_begun = run.round or (detail.current and detail.current.n and detail.current.state != "selecting")
    for site, reason in sorted(run.without_offer.items()):
        may_still_take_part = not has_begun and as_reason(reason).code in (Why.AWAITS_CODE, Why.CHECKING_CODE)
        if site not in waited_for and not may_still_take_part:
            yield _("{client} was left out: {why}.", client=site, why=translate_reason(reason))

    yield from argument_warnings(run)
    if run.shrunk:
        yield _(
            "The training data at {clients} has shrunk to less than half. Ask the staff there whether it is complete.",
            clients=names(run.shrunk),
        )
    if run.unprotected:
        yield _(
            "Murmur can't compare all rows at {clients} with those of earlier runs, so two runs may show a changed "
            "patient. Give it training and test data with an index, and share a scaler with murmur.shared.",
            clients=names(run.unprotected),
        )
    yield from data_warnings(run)
    yield from code_warnings(run)
    yield from omitted_warnings(run)
    yield from slow_site_warnings(detail)

    for site, round_n in sorted(run.lost_state.items()):
        yield _(
            "{client} lost its local state of round {n}, such as personal layers, and continued with an older or a new one. The model may differ from that of an undisturbed run.",  # noqa: E501
            client=site,
            n=round_n,
        )

    if held_out := run.recipe.cohort.hold_out:
        yield _("Held out of training: {clients}. An evaluation measures the model there.", clients=names(held_out))

    if run.test_only:
        yield _(
            "No training data at {clients}: only the final version is measured there.", clients=names(run.test_only)
        )

    sites_of_best = run.best[run.metric].sites if run.metric else ()
    has_other_sites = any(point.name == run.metric and point.sites != sites_of_best for point in detail.metrics)
    if sites_of_best and has_other_sites and not run.recipe.cohort.max_late:  # `late_lines` says it, as it is expected
        yield _(
            "Not all versions were measured at the same sites. The best is that of {clients}.",
            clients=names(sites_of_best),
        )


def omitted_warnings(run: RunView) -> Iterator[str]:
    """Yield how many examples the sites' tasks have left out, and how many they have cut. The sites round up."""
    if run.left_out:
        yield _(
            "Up to about {n:,} examples were left out at {clients}. Run murmur client check there to see why.",
            n=sum(run.left_out.values()),
            clients=names(sorted(run.left_out)),
        )

    if run.cut:
        yield _(
            "Up to about {n:,} examples were cut at {clients}, so the model gets only a part of each. Run murmur "
            "client check there to see why.",
            n=sum(run.cut.values()),
            clients=names(sorted(run.cut)),
        )


def code_warnings(run: RunView) -> Iterator[str]:
    """Yield what the author of the code should know as soon as the sites have noticed it."""
    yield from map(_name_warning, run.other_names)
    yield from loaded_code_warnings(run)
    for warning in run.script_warnings:
        if warning.code in Warn.__members__:  # another release may have had it
            wording = Warn[warning.code].value
            where = _("{place} at {clients}") if warning.place else _("The script at {clients}")
            where = where.format(place=warning.place, clients=names(warning.sites))
            yield f"{where}: {_(wording.problem)}: {_(wording.remedy)}."


def _name_warning(difference: NameDifference) -> str:
    """Return the warning about names that may be translations. Any other difference has stopped the run."""
    sites = {"clients": names(difference.sites), "others": names(difference.usual_sites)}
    if difference.kind == "columns":
        return _(
            "The data at {clients} has other columns than at {others}. Unless they are translations, select the "
            "columns by name in the task, and start a new run.",
            **sites,
        )
    return _(
        "The data at {clients} has other classes than at {others}. Unless they are translations, number the classes "
        "by one fixed list in the task, and start a new run.",
        **sites,
    )


def _overfitting(run: RunView) -> str:
    best = run.best.get(run.metric)
    if best is None or run.metric not in run.latest:
        return ""
    warning = overfitting_warning(
        run.recipe, run.metric, run.latest[run.metric], best.value, f"{run.id}@{best.version}"
    )
    if not warning or run.result_version == run.version:
        return warning
    return _(
        "The training overfits, so the run's model is version {version}, and not the last. That has the best {metric}, "
        "{best} against {last}. The same data has chosen it, so this figure is somewhat too good.",
        version=run.result_version,
        metric=run.metric,
        best=f"{best.value:.4g}",
        last=f"{run.latest[run.metric]:.4g}",
    )
