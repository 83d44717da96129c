"""Comparisons with training alone, as tables and sentences: at one site, and for all clients of a simulation."""

from murmur.protocol.evaluation.comparison import (
    ALONE,
    FEDERATED,
    MIN_PEOPLE_COMPARED,
    POOLED,
    TUNED,
    Baselines,
    Comparison,
    SiteComparison,
)

from ..text.language import _, many
from .evaluation import METRICS, VERDICTS, estimate_text, independence_notes, metric_label_of
from .parts import Section, Table

MODELS = {ALONE: "alone", FEDERATED: "federated", TUNED: "fine-tuned"}
HEADLINES = {
    "better": "Joining paid off: the federated model is better here than one trained alone",
    "worse": "The federated model is worse here than one trained alone",
    "unclear": "No difference shown between the federated model and one trained alone",
    "too few": "This site has too few people in its test data to compare models",
}
ACCURACY_HEADLINES = {
    "better": "The federated model is more accurate here than one trained alone. The AUC shows no difference",
    "worse": "The federated model is less accurate here than one trained alone. The AUC shows no difference",
}
MOST_METRICS = 2  # in a site's tables
MOST_CLIENTS = 10  # that are listed one by one


def site_section(comparison: SiteComparison) -> Section:
    """Return a site's comparison of the federated model with its own, in the reader's language.

    The title is the verdict on the main metric. The evidence follows: each model's metrics, and their paired
    differences if the site has enough people for them.
    """
    metrics = [*comparison.metrics[FEDERATED]][:MOST_METRICS]
    tables = [_models_table(comparison, metrics)]
    notes = list[str]()
    warnings = list[str]()

    main_gain = next(iter(comparison.gain.values()), None)  # federated minus alone, in the main metric
    if main_gain:
        tables.append(_differences_table(comparison, metrics))
        notes.append(
            _(
                "{metric} decides: federated minus alone is {difference}. The true difference probably lies in this "
                "range.",
                metric=metric_label_of(main_gain),
                difference=estimate_text(main_gain),
            )
        )
        if main_gain.verdict == "unclear":
            notes.append(
                _(
                    "The range includes zero, so these data can't tell which model is better. That does not mean that "
                    "they are equal."
                )
            )
        if main_gain.name == "accuracy" and "auc" not in comparison.gain:
            warnings.append(
                _(
                    "The AUC is not compared: that needs {n} people with each outcome. Accuracy says little if one "
                    "outcome is rare.",
                    n=MIN_PEOPLE_COMPARED,
                )
            )

    notes.append(
        _(
            "Training alone had the run's model, training settings and length, but not its algorithm. Fine-tuning "
            "took {rounds}. A model designed for this site may do better.",
            rounds=many(comparison.fine_tune, "round"),
        )
    )
    notes += independence_notes(comparison.people_known)
    if comparison.other_start:
        warnings.append(
            _(
                "The run may have started from other weights than the training alone. If they were pretrained, that "
                "favors the federated model: run `murmur client compare MODEL --init FILE` with them."
            )
        )
    return Section(_headline(comparison), tables, records=[], notes=notes, warnings=warnings)


def baselines_section(baselines: Baselines, metric: str = "", *, matrix: bool = True) -> Section:
    """Return a simulation's comparison of the federated model with training alone and on pooled data, in English.

    With more than `MOST_CLIENTS` clients, only the summary over all of them is shown.

    Args:
        baselines: The comparison.
        metric: The metric to show. By default, the main one.
        matrix: Whether to add the table of each client's own model at every client. It is only shown if the clients
            are listed and there is a pooled model.
    """
    metric = metric or baselines.common_metrics[0]
    other_models = [model for model in (ALONE, POOLED) if model in baselines.overall.metrics]
    listed_clients = [*baselines.clients] if len(baselines.clients) <= MOST_CLIENTS else []

    tables = [_clients_table(baselines, metric, other_models, listed_clients)]
    if matrix and listed_clients and POOLED in other_models:
        tables.append(_matrix_table(baselines, metric, listed_clients))

    notes = _verdict_notes(baselines, metric, name_clients=bool(listed_clients))
    notes += independence_notes(baselines.overall.people_known)
    if any(comparison.metrics[FEDERATED][metric].covers for comparison in baselines.clients.values()):
        notes.append("A client's AUCs cover only the findings with both outcomes in its test data.")
    if not listed_clients:
        notes.append("--json shows each client and the cross-site matrix.")
    return Section("Baselines", tables, records=[], notes=[*notes, *baselines.notes], warnings=[])


def _headline(comparison: SiteComparison) -> str:
    """Return the verdict of the main metric. If only the accuracy shows a difference, say both."""
    accuracy = comparison.gain.get("accuracy")
    if comparison.verdict == "unclear" and accuracy and accuracy.verdict in ACCURACY_HEADLINES:
        return _(ACCURACY_HEADLINES[accuracy.verdict])
    return _(HEADLINES[comparison.verdict])


def _models_table(comparison: SiteComparison, metrics: list[str]) -> Table:
    """Return the table with a row for each model and a column for each of these metrics."""
    rows = [[_("Model"), *(_(METRICS[metric]) for metric in metrics)]]
    for model, estimates in comparison.metrics.items():
        cells = [estimate_text(estimates.get(metric)) for metric in metrics]
        rows.append([_(MODELS[model]), *cells])

    size = {"model": comparison.model, "n": comparison.people}
    if comparison.people_known == "none":
        caption = _("{model} on this site's test data: {n} examples, 95 % intervals", **size)
    else:
        caption = _("{model} on this site's test data: {n} people, 95 % intervals", **size)
    return Table("models", caption, rows)


def _differences_table(comparison: SiteComparison, metrics: list[str]) -> Table:
    """Return the table with a row for each pair of models and each of these metrics that the pair has."""
    rows = [[_("Models"), _("Metric"), _("Difference"), _("Result")]]
    for pair, differences in comparison.differences.items():
        pair_name = " − ".join(_(MODELS[model]) for model in pair.split(" - "))
        for metric in metrics:
            if difference := differences.get(metric):
                rows.append(
                    [pair_name, metric_label_of(difference), estimate_text(difference), _(VERDICTS[difference.verdict])]
                )
    return Table("differences", _("Paired differences"), rows)


def _clients_table(baselines: Baselines, metric: str, other_models: list[str], clients: list[str]) -> Table:
    """Return one metric by model: at each of these clients, on all examples, and as means over the clients.

    `other_models` are those that the federated one is compared with. The means cover all clients that have a model of
    their own, listed or not. "worst tenth" is the mean of the tenth of them at which that model does worst.
    """

    def row_of(name: str, comparison: Comparison) -> list[str]:
        row = [name]
        for model in other_models:
            row.append(f"{comparison.metrics[model][metric].value:.3f}" if model in comparison.metrics else "–")
        return [*row, estimate_text(comparison.metrics[FEDERATED][metric]), estimate_text(comparison.gain.get(metric))]

    rows = [["client", *other_models, FEDERATED, "federated − alone"]]
    rows += [row_of(client, baselines.clients[client]) for client in clients]
    rows.append(row_of("all examples", baselines.overall))
    for name, worst_share in (("mean", 1.0), ("worst tenth", 0.1)):
        means = [baselines.mean(model, metric, worst=worst_share) for model in (*other_models, FEDERATED)]
        rows.append([name, *(f"{mean:.3f}" for mean in means), ""])
    return Table("clients", f"{METRICS[metric]} on test data, with 95 % intervals", rows)


def _matrix_table(baselines: Baselines, metric: str, clients: list[str]) -> Table:
    rows = [["trained at", *clients]]
    for trained_at, metrics_by_client in baselines.matrix.items():
        cells = [f"{metrics_by_client[client][metric]:.3f}" for client in clients]
        rows.append([trained_at, *cells])
    return Table("matrix", "Each client's own model at every client", rows)


def _verdict_notes(baselines: Baselines, metric: str, *, name_clients: bool) -> list[str]:
    """Return a sentence for each verdict on federated against alone, which names or counts the clients that have it."""
    verdict_by_client: dict[str, str] = {}
    for client, comparison in baselines.clients.items():
        gain = comparison.gain.get(metric)
        verdict_by_client[client] = gain.verdict if gain else ""

    notes: list[str] = []
    wordings = VERDICTS | {"": "too few people, or no training data"}
    for verdict, wording in wordings.items():
        clients = [client for client in verdict_by_client if verdict_by_client[client] == verdict]
        if clients:
            where = ", ".join(clients) if name_clients else f"{len(clients)} of {len(verdict_by_client)} clients"
            notes.append(f"{METRICS[metric]}, federated against alone, at {where}: {wording}.")
    return notes
