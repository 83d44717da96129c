"""`murmur client ledger`: the privacy that an organization's data sets have spent with local differential privacy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from murmur.clients.settings import load_settings
from murmur.clients.site.privacy_ledger import FILE, Charge, SiteLedger, spent
from murmur.output import out, plain, print_json, print_table


def show_ledger(directory: Path, *, as_json: bool) -> None:
    """Print each data set's epsilon with its assumptions; raises OperatorError if the folder is not a client's."""
    policy = load_settings(directory).policy
    charges = SiteLedger(directory / FILE).charges()
    datasets: dict[str, list[Charge]] = {}
    for charge in charges:
        datasets.setdefault(charge.dataset, []).append(charge)
    found: list[dict[str, Any]] = []
    for name, mine in sorted(datasets.items()):
        counted = [c for c in mine if c.state != "void"]
        found.append(
            {
                "dataset": name,
                "epsilon": spent(mine, policy.delta).to_json(),
                "budget": policy.epsilon or None,
                "trainings": len(counted),
                "reserved": sum(c.state == "reserved" for c in counted),
                "runs": sorted({c.run for c in counted}),
                "steps": sum(c.event.count for c in counted),
            }
        )
    if as_json:
        return print_json(found)
    if not found:
        out.print("Nothing spent: no training with local differential privacy yet.")
        return
    rows = (
        (row["dataset"], _number(row["epsilon"]["value"]), row["budget"], row["trainings"], row["reserved"],
         row["steps"], len(row["runs"]))
        for row in found
    )  # fmt: skip
    columns = ("data set", "epsilon", "budget", "trainings", "reserved", "steps", "runs")
    print_table(f"Spent at delta {policy.delta:g}, per training example", columns, rows)
    said = found[0]["epsilon"]
    out.print(plain(f"Accountant: {said['accountant'].upper()}. {'; '.join(said['assumptions'])}."), soft_wrap=True)


def _number(value: float | None) -> float | str:
    return "unbounded" if value is None else value
