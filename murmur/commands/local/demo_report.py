"""What `murmur demo` prints about its results."""

from typing import TYPE_CHECKING, Any

from rich.console import Console

from murmur.commands.local.baseline_bars import baseline_bars, percent, plain_table
from murmur.commands.output import plain
from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, POOLED, Baselines

if TYPE_CHECKING:
    from murmur.study_results import RegressionResult

TITLES = {"cleveland": "Cleveland", "hungarian": "Hungary", "switzerland": "Switzerland", "va": "Long Beach (VA)"}


def show_accuracies(baselines: Baselines, screen: Console) -> None:
    """Compare each hospital's own model with the federated one: on all test patients, and then on its own."""
    overall = {model: metrics["accuracy"].value for model, metrics in baselines.overall.metrics.items()}
    patients = baselines.overall.people
    columns = ("Trained on the patients of", f"Correct for the {patients} test patients of all four")
    screen.print(baseline_bars(baselines.main_values(), TITLES, "all four", columns))

    screen.print(
        "\nA hospital may gain nothing on its own patients: there, the hospitals' own\n"
        f"models are correct for {percent(overall[ALONE])}, and Murmur's for {percent(overall[FEDERATED])}."
    )


def show_odds_ratios(fit: RegressionResult, screen: Console) -> None:
    table = plain_table(f"{fit.rows} patients, adjusted for hospital", "Odds ratio (95 % interval)")
    for estimate in fit.estimates:
        ratio, low, high = estimate.effect_texts
        table.add_row(plain(estimate.label), f"{ratio} ({low} to {high})")
    screen.print(table)


def accuracies_as_json(baselines: Baselines) -> dict[str, Any]:
    """Return the accuracy of the three models at each hospital, their means, and the whole comparison."""
    models = {"local": ALONE, "pooled": POOLED, "federated": FEDERATED}  # by their key in the JSON
    accuracies: dict[str, dict[str, float]] = {}
    for name, hospital in baselines.clients.items():
        accuracies[name] = {key: round(hospital.metrics[model]["accuracy"].value, 4) for key, model in models.items()}

    return {
        "hospitals": accuracies,
        "mean": {key: round(baselines.mean(model, "accuracy"), 4) for key, model in models.items()},
        "baselines": baselines.model_dump(mode="json"),
    }
