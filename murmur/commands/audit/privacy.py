"""`murmur audit privacy`: a lower bound on a run's epsilon from canaries, compared with the accounted epsilon."""

from __future__ import annotations

import json
import math
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.options import Json, Option, Set, parse_changes, parse_values
from murmur.output import FAILED, exit_on_error, out, print_json, print_table
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.simulation.canary_audit import Audit

DELTA = 1e-5
UNITS = {"example": "one example of one client", "client": "one client's whole participation"}
ASSUMPTIONS = (
    "a canary is the unit that the accounted epsilon protects, added or removed",
    "the attacker sees the final model and knows the canaries, but not which took part",
    "no other run revealed which took part; a bound of 0 proves nothing",
)


@exit_on_error()
def audit_privacy(
    target: Annotated[str, typer.Argument(help="folder with task.py and recipe.toml, or module:name of a federation")],
    unit: Annotated[str, typer.Option(help="type of canary: example or client")] = "example",
    canaries: Annotated[
        int, typer.Option(min=8, max=100_000, help="number of canaries; each takes part with probability 1/2")
    ] = 200,
    examples: Annotated[int, typer.Option(min=1, help="maximum number of own examples per client")] = 50,
    clients: Annotated[int, typer.Option(min=1, help="number of simulated clients")] = 3,
    rounds: Annotated[int | None, typer.Option(min=1, help="overrides the recipe")] = None,
    seed: Annotated[int, typer.Option(min=0, help="seed for the canaries")] = 0,
    accounted: Annotated[
        str | None, typer.Option(help='accounted epsilon to check, or a JSON file with "epsilon" and "delta"')
    ] = None,
    delta: Annotated[float | None, typer.Option(min=0, max=0.5, help="delta \\[default: 1e-5, or the file's]")] = None,
    confidence: Annotated[float, typer.Option(min=0.5, max=0.999999, help="confidence of the bound")] = 0.95,
    secure: Annotated[bool, typer.Option("--secure/--plain", help="use secure aggregation")] = False,
    option: Option = None,
    set_: Set = None,
    json_: Json = False,
) -> None:
    """Measure a lower bound for epsilon by training once with canaries. Exit code 1 if the accounted epsilon is lower.

    Uses the recipe's settings, including differential privacy.
    """
    from murmur.protocol.recipe import changed, load_recipe, parse_recipe

    if unit not in ("example", "client"):
        raise typer.BadParameter("example or client", param_hint="--unit")
    changes = parse_changes(set_)
    claim, claimed_delta = read_claim(accounted) if accounted else (None, None)
    if delta is not None and claimed_delta is not None and delta != claimed_delta:
        raise OperatorError(f"--delta {delta:g}, but the accounted epsilon is for delta = {claimed_delta:g}")
    from murmur.simulation.canary_audit import audit_run

    path = Path(target) / "recipe.toml"
    unnamed = {"name": "audit", "task": "audit"}
    recipe = load_recipe(path, **changes) if path.exists() else parse_recipe(changed(unnamed, changes))
    with out.status("auditing: one run with canaries") if out.is_terminal and not json_ else nullcontext():
        found = audit_run(
            target,
            recipe,
            unit=unit,
            canaries=canaries,
            examples=examples,
            clients=clients,
            rounds=rounds,
            seed=seed,
            delta=next(d for d in (delta, claimed_delta, DELTA) if d is not None),
            confidence=confidence,
            secure=secure,
            options=parse_values(option),
        )
    holds = claim is None or found.finding.epsilon <= claim
    if json_:
        print_json(_json(found, claim, holds))
    else:
        _show(found, claim)
    if not holds:
        raise typer.Exit(FAILED)


def read_claim(given: str) -> tuple[float, float | None]:
    """The accounted epsilon, and its delta if a file has it; raises OperatorError for anything else."""
    try:
        return _epsilon(float(given), given), None
    except ValueError:
        pass
    try:
        values = json.loads(Path(given).read_bytes())
        return _epsilon(float(values["epsilon"]), given), float(values["delta"])
    except (OSError, ValueError, TypeError, KeyError):
        raise OperatorError(
            f'{given!r} is neither a number nor a JSON file such as {{"epsilon": 3.2, "delta": 1e-5}}'
        ) from None


def _epsilon(value: float, given: str) -> float:
    if not (math.isfinite(value) and value >= 0):
        raise OperatorError(f"{given}: epsilon must be a finite number of 0 or more")
    return value


def _json(found: Audit, claim: float | None, holds: bool) -> dict[str, Any]:
    f = found.finding
    return {
        "unit": UNITS[found.unit], "canaries": f.canaries, "included": found.included, "guesses": f.guesses,
        "correct": f.correct, "tries": f.tries, "epsilon_at_least": f.epsilon, "delta": f.delta,
        "confidence": f.confidence, "epsilon_accounted": claim, "holds": holds, "assumptions": list(ASSUMPTIONS),
    }  # fmt: skip


def _show(found: Audit, claim: float | None) -> None:
    f = found.finding
    rows = (
        ("epsilon, accounted", "none given" if claim is None else f"{claim:g}"),
        ("epsilon, at least", f"{f.epsilon:.3f}"),
        ("delta", f"{f.delta:g}"),
        ("confidence", f"{f.confidence:g}, the best of {f.tries} numbers of guesses included"),
        ("unit", UNITS[found.unit]),
        ("canaries", f"{f.canaries}, {found.included} of them in the run by fair coins"),
        ("guesses", f"{f.correct} of {f.guesses} right"),
    )
    print_table("Privacy of one run", ("", ""), rows)
    if claim is not None and f.epsilon > claim:
        out.print(
            "[bold red]The accounted epsilon is too low[/], or one of these assumptions is wrong:", soft_wrap=True
        )
    elif claim is None and found.history.recipe.dp.mode == "off":
        out.print("No differential privacy, so there is no epsilon to check. Assumptions:", soft_wrap=True)
    else:
        out.print("An audit can refute an epsilon, but never prove that a run is private. Assumptions:",
                  soft_wrap=True)  # fmt: skip
    for line in ASSUMPTIONS:
        out.print(f"  - {line}", soft_wrap=True)
    out.print("Steinke, Nasr and Jagielski 2023, arXiv:2305.08846, corollary 5.4", style="dim", soft_wrap=True)
