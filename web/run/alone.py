"""A federated model compared with training alone, as bars: for a run's page, and for a site's own."""

from dataclasses import dataclass

from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.evaluation.comparison import FEDERATED, SiteComparison
from murmur.protocol.metrics import lower_is_better

from ..charts.bars import Bar, shares_of
from ..paper.comparison import HEADLINES, MODELS
from ..paper.evaluation import METRICS, estimate_text
from ..text import labels
from ..text.language import _

MOST_SITES = 6  # with their own bar; of more, only the lowest and the highest have one


@dataclass(frozen=True, kw_only=True, slots=True)
class AloneBars:
    """The bars of a comparison, with what they measure and what follows from them."""

    caption: str
    bars: list[Bar]
    conclusion: str


def baseline_bars(values: BaselineValues) -> AloneBars:
    """Return the bars of a run on one machine: each site's own model, the federated and the pooled one."""
    by_site = sorted(values.by_site.items(), key=lambda site_and_value: site_and_value[1])
    by_label: dict[str, float] = {}
    if len(by_site) > MOST_SITES:
        by_label[_("Lowest of {n:,} alone", n=len(by_site))] = by_site[0][1]
        by_label[_("Highest of {n:,} alone", n=len(by_site))] = by_site[-1][1]
    else:
        by_label = {_("{name} alone", name=site): value for site, value in by_site}

    conclusion = ""
    if values.alone is not None:
        by_label[_("Each alone, on its own data")] = values.alone
        conclusion = _(
            "Tested only where they were trained, the models that learned alone reach {alone}. The federated one "
            "reaches {federated}.",
            alone=labels.number(values.alone),
            federated=labels.number(values.federated),
        )

    federated_label = _("Federated")
    by_label[federated_label] = values.federated
    if values.pooled is not None:
        by_label[_("All data in one place")] = values.pooled

    shares = shares_of(values.metric, by_label.values())
    bars = [
        Bar(label=label, text=labels.number(value), share=share, is_main=label == federated_label)
        for (label, value), share in zip(by_label.items(), shares, strict=True)
    ]

    caption = _("{metric} on the test data of all participants", metric=_metric_title(values.metric))
    return AloneBars(caption=caption, bars=bars, conclusion=conclusion)


def site_bars(comparison: SiteComparison) -> AloneBars:
    """Return the bars of a site's own comparison, in the metric that decides its verdict."""
    metric = next(iter(comparison.gain or comparison.metrics[FEDERATED]))
    estimates = {model: metrics[metric] for model, metrics in comparison.metrics.items() if metric in metrics}
    shares = shares_of(metric, (estimate.value for estimate in estimates.values()))
    bars = [
        Bar(label=_(MODELS[model]).capitalize(), text=estimate_text(estimate), share=share, is_main=model == FEDERATED)
        for (model, estimate), share in zip(estimates.items(), shares, strict=True)
    ]
    caption = _("{metric} on this site's test data, with 95 % intervals", metric=_metric_title(metric))
    return AloneBars(caption=caption, bars=bars, conclusion=_(HEADLINES[comparison.verdict]))


def _metric_title(metric: str) -> str:
    title = _(METRICS[metric]) if metric in METRICS else labels.metric(metric)  # a script names its own
    return _("{metric} (lower is better)", metric=title) if lower_is_better(metric) else title
