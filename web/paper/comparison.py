"""Comparisons with training alone as tables and sentences: a site's for its page and terminal, and a simulation's."""

from __future__ import annotations

from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, FEWEST, POOLED, TUNED, Baselines, SiteComparison

from ..text.language import _
from .evaluation import METRICS, VERDICTS, label, text
from .sections import Section, Table

MODELS = {ALONE: "alone", FEDERATED: "federated", TUNED: "fine-tuned"}
HEADLINES = {
    "better": "Joining paid off: the federated model is better here than one trained alone",
    "worse": "The federated model is worse here than one trained alone",
    "unclear": "No difference shown between the federated model and one trained alone",
    "too few": "This site has too few people in its test data to compare models",
}
SHOWN_METRICS = 2
SHOWN_CLIENTS = 10


def site_section(of: SiteComparison) -> Section:
    """The verdict as the title, with its evidence."""
    names = [*of.metrics[FEDERATED]][:SHOWN_METRICS]
    notes = list[str]()
    warnings = list[str]()
    values = [[_("Model"), *(_(METRICS[name]) for name in names)]]
    values += [[_(MODELS[model]), *(text(own.get(name)) for name in names)] for model, own in of.metrics.items()]
    differences = [[_("Models"), _("Metric"), _("Difference"), _("Result")]]
    for pair, own in of.differences.items():
        models = " − ".join(_(MODELS[model]) for model in pair.split(" - "))
        differences += [[models, label(one), text(one), _(VERDICTS[one.verdict])] for n in names if (one := own.get(n))]
    if main := next(iter(of.gain.values()), None):
        notes.append(_("{metric} decides: federated minus alone is {difference}. The true difference probably lies in this range.", metric=label(main), difference=text(main)))  # noqa: E501 # fmt: skip
        if main.verdict == "unclear":
            notes.append(_("The range includes zero, so these data can't tell which model is better. That does not mean that they are equal."))  # noqa: E501 # fmt: skip
        if main.name == "accuracy":
            warnings.append(_("The AUC is not compared: that needs {n} people with each outcome. Accuracy says little if one outcome is rare.", n=FEWEST))  # noqa: E501 # fmt: skip
    notes.append(_("Training alone had the run's model, training settings and number of rounds ({rounds}), but not its algorithm; fine-tuning had {more}. A model designed for this site may do better.", rounds=of.rounds, more=of.fine_tune))  # noqa: E501 # fmt: skip
    if of.other_start:
        warnings.append(_("The run may have started from other weights than the training alone. If they were pretrained, that favors the federated model: compare again with --init FILE."))  # noqa: E501 # fmt: skip
    caption = _("{model} on this site's test data: {n} people, 95 % intervals", model=of.model, n=of.people)
    tables = [Table("models", caption, values), Table("differences", _("Paired differences"), differences)]
    return Section(_(HEADLINES[of.verdict]), tables[: 1 + bool(main)], [], notes, warnings)


def baselines_section(of: Baselines, metric: str = "", *, matrix: bool = True) -> Section:
    """One metric by client, by default the main one; with many clients, only the summary. In English."""
    metric = metric or of.common_metrics[0]
    models = [m for m in (ALONE, POOLED) if m in of.overall.metrics]
    notes = []
    gains = {client: one.gain.get(metric) for client, one in of.clients.items()}
    clients = [*of.clients] if len(of.clients) <= SHOWN_CLIENTS else []
    rows = [["client", *models, FEDERATED, "federated − alone"]]
    for name, one in (*((client, of.clients[client]) for client in clients), ("all examples", of.overall)):
        others = (f"{one.metrics[m][metric].value:.3f}" if m in one.metrics else "–" for m in models)
        rows.append([name, *others, text(one.metrics[FEDERATED][metric]), text(one.gain.get(metric))])
    for name, share in (("mean", 1.0), ("worst tenth", 0.1)):
        rows.append([name, *(f"{of.mean(m, metric, worst=share):.3f}" for m in (*models, FEDERATED)), ""])
    tables = [Table("clients", f"{METRICS[metric]} on test data, with 95 % intervals", rows)]
    for verdict, words in (VERDICTS | {"": "too few people, or no training data"}).items():
        if these := [client for client, gain in gains.items() if (gain.verdict if gain else "") == verdict]:
            where = ", ".join(these) if clients else f"{len(these)} of {len(gains)} clients"
            notes.append(f"{METRICS[metric]}, federated against alone, at {where}: {words}.")
    if matrix and clients and POOLED in models:
        cells = [[client, *(f"{at[c][metric]:.3f}" for c in clients)] for client, at in of.matrix.items()]
        tables.append(Table("matrix", "Each client's own model at every client", [["trained at", *clients], *cells]))
    notes += [] if clients else ["--json shows each client and the cross-site matrix."]
    return Section("Baselines", tables, [], [*notes, *of.notes], [])
