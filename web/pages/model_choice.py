"""The versions of a model that one could use, with their evidence: the promoted ones, the best and the newest."""

from collections.abc import Sequence
from dataclasses import dataclass

from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.views import RunView, VersionView
from murmur.protocol.views.registry import AliasView, LineageView, ModelView, VersionRef

from ..charts.bars import Bar, is_share
from ..console import Console
from ..paper.evaluation import estimate_text, metric_label_of, select_current_evaluations
from ..run import summary
from ..text import labels
from .run_labels import labels_within_models

PRODUCTION = "production"  # the alias that is shown first
MOST_PROMOTED = 2  # versions of one model; its page has all aliases
MOST_METRICS = 5


@dataclass(frozen=True, kw_only=True, slots=True)
class Candidate:
    """A version with its metrics.

    Attributes:
        aliases: The names that point to it.
        run_label: What tells its run from those of the other candidates; empty if all are from one run.
        evaluation: Its newest evaluation with results, if any.
        bars: The metrics of that evaluation. Without one, those that its run has measured.
    """

    version: VersionView
    run: RunView
    aliases: list[str]
    is_best: bool
    is_newest: bool
    run_label: str
    evaluation: Evaluation | None
    bars: list[Bar]


@dataclass(frozen=True, kw_only=True, slots=True)
class ModelChoice:
    """A model with its candidates, the promoted ones first."""

    model: ModelView
    candidates: list[Candidate]


def model_choice(console: Console, model: ModelView, aliases: Sequence[AliasView]) -> ModelChoice:
    """Read a model's candidates. An untrained version is none. `aliases` may include those of other models."""
    own_aliases = [alias for alias in aliases if alias.model == model.name]
    own_aliases.sort(key=lambda alias: alias.alias != PRODUCTION)
    references = list(dict.fromkeys(alias.version for alias in own_aliases))[:MOST_PROMOTED]

    newest = VersionRef(run=model.newest.id, n=model.newest.version)
    best = model.best and VersionRef(run=model.best.run, n=model.best.n)
    for reference in (best, newest):
        if reference and reference.n and reference not in references:
            references.append(reference)

    lineages = [console.lineage(reference.run, reference.n) for reference in references]
    run_labels = labels_within_models({lineage.run.id: lineage.run for lineage in lineages}.values())

    candidates: list[Candidate] = []
    for reference, lineage in zip(references, lineages, strict=True):
        evaluation = _newest_evaluation(console, lineage)
        candidates.append(
            Candidate(
                version=lineage.version,
                run=lineage.run,
                aliases=[alias.alias for alias in own_aliases if alias.version == reference],
                is_best=reference == best,
                is_newest=reference == newest,
                run_label=run_labels.get(reference.run, ""),
                evaluation=evaluation,
                bars=_evaluation_bars(evaluation) if evaluation else _training_bars(lineage.version),
            )
        )
    return ModelChoice(model=model, candidates=candidates)


def _newest_evaluation(console: Console, lineage: LineageView) -> Evaluation | None:
    """Return the evaluation to show, if any. One that ran other code than the training does not speak for a version."""
    current = select_current_evaluations(console.version_evaluations(lineage))
    return next((one for one in current if (one.pooled or one.by_site) and not one.other_code), None)


def _evaluation_bars(evaluation: Evaluation) -> list[Bar]:
    """Return the pooled metrics of the whole model, or else the main metric of each site that shares it."""
    if evaluation.pooled:
        overall = [estimate for estimate in evaluation.pooled.metrics if estimate.of is None]
        estimates = {metric_label_of(estimate): estimate for estimate in overall}
    else:
        by_site = {site: scores.metrics[0] for site, scores in evaluation.by_site.items() if scores.metrics}
        estimates = {f"{site}: {metric_label_of(estimate)}": estimate for site, estimate in by_site.items()}

    bars = [
        _bar(label, estimate.name, estimate.value, estimate_text(estimate)) for label, estimate in estimates.items()
    ]
    return bars[:MOST_METRICS]


def _training_bars(version: VersionView) -> list[Bar]:
    measured = [name for name in version.metrics if name not in OF_TRAINING]
    values = {name: version.metrics[name] for name in summary.main_metrics(measured, MOST_METRICS)}
    return [_bar(labels.metric(name), name, value, labels.number(value)) for name, value in values.items()]


def _bar(label: str, metric: str, value: float, text: str) -> Bar:
    return Bar(label=label, text=text, share=value if is_share(metric, value) else None, is_main=True)
