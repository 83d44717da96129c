"""`murmur client ledger`: the privacy that an organization's data sets have spent with local differential privacy."""

from pathlib import Path
from typing import Any

from murmur.clients.settings import SitePolicy, load_settings
from murmur.clients.site.privacy_ledger import FILE, Charge, SiteLedger, spent
from murmur.commands.output import err, out, plain, print_json, print_table


def show_ledger(directory: Path, *, as_json: bool) -> None:
    """Print the epsilon that each data set has spent, with its assumptions.

    Raises:
        OperatorError: The folder is not a client's.
    """
    policy = load_settings(directory).policy
    charges_by_dataset: dict[str, list[Charge]] = {}
    ledger = SiteLedger(directory / FILE)
    for charge in ledger.charges():
        charges_by_dataset.setdefault(charge.dataset, []).append(charge)
    summaries = [_summarize(name, charges, policy) for name, charges in sorted(charges_by_dataset.items())]

    if uncharged := ledger.uncharged():
        warning = f"Earlier trainings that are not counted yet: {len(uncharged)}."
        err.print(f"{warning} They are charged before their task trains again.", soft_wrap=True)
    if as_json:
        return print_json(summaries)
    if uncharged and not summaries:
        return
    if not summaries:
        out.print("Nothing spent: no training with local differential privacy yet.")
        return

    # "reserved" counts the trainings that are charged, but whose update has not been sent yet.
    columns = ("data set", "epsilon", "budget", "trainings", "reserved", "steps", "runs")
    print_table(f"Spent at delta {policy.delta:g}, per training example", columns, map(_table_row, summaries))
    # The accountant and the assumptions are printed once, from the first data set.
    epsilon = summaries[0]["epsilon"]
    accountant = epsilon["accountant"].upper()
    assumptions = "; ".join(epsilon["assumptions"])
    out.print(plain(f"Accountant: {accountant}. {assumptions}."), soft_wrap=True)


def _summarize(dataset: str, charges: list[Charge], policy: SitePolicy) -> dict[str, Any]:
    """Return a data set's totals as --json prints them. A void charge, whose update was never sent, is not counted."""
    counted = [charge for charge in charges if charge.state != "void"]
    return {
        "dataset": dataset,
        "epsilon": spent(charges, policy.delta).to_json(),
        "budget": policy.epsilon or None,
        "trainings": len(counted),
        "reserved": sum(charge.state == "reserved" for charge in counted),
        "runs": sorted({charge.run for charge in counted}),
        "steps": sum(charge.event.count for charge in counted),
    }


def _table_row(summary: dict[str, Any]) -> tuple[Any, ...]:
    epsilon = summary["epsilon"]["value"]
    return (
        summary["dataset"],
        "unbounded" if epsilon is None else epsilon,
        summary["budget"],
        summary["trainings"],
        summary["reserved"],
        summary["steps"],
        len(summary["runs"]),
    )
