"""`murmur audit privacy`: a lower bound on a run's epsilon from canaries, compared with the accounted epsilon."""

import json
import math
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.options import Json, Option, Set, parse_changes, parse_values
from murmur.commands.output import FAILED, exit_on_error, out, print_json, print_table
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.simulation.canary_audit import Audit

DEFAULT_CLIENTS = 3  # for a target without a number of its own; few, so that the audit is fast
DEFAULT_DELTA = 1e-5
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
    clients: Annotated[
        int | None,
        typer.Option(min=1, help=f"number of simulated clients \\[default: the federation's, or {DEFAULT_CLIENTS}]"),
    ] = None,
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
    from murmur.protocol.recipe import apply_changes, load_recipe, parse_recipe

    if unit not in ("example", "client"):
        raise typer.BadParameter("example or client", param_hint="--unit")
    changes = parse_changes(set_)

    claimed_epsilon, claimed_delta = read_claim(accounted) if accounted else (None, None)
    if delta is not None and claimed_delta is not None and delta != claimed_delta:
        raise OperatorError(f"--delta {delta:g}, but the accounted epsilon is for delta = {claimed_delta:g}")
    if delta is None:
        delta = DEFAULT_DELTA if claimed_delta is None else claimed_delta

    from murmur.simulation.canary_audit import audit_run
    from murmur.simulation.federation import default_clients, find_source, recipe_file_in, with_shared_options

    if recipe_file := recipe_file_in(target):
        recipe = load_recipe(recipe_file, **changes)
    else:
        # The default settings, with placeholders for the two required ones.
        recipe = parse_recipe(apply_changes({"name": "audit", "task": "audit"}, changes))

    source = find_source(target)
    options = parse_values(option)
    shows_spinner = out.is_terminal and not json_
    with out.status("auditing: one run with canaries") if shows_spinner else nullcontext():
        audit = audit_run(
            source,
            recipe,
            unit=unit,
            canaries=canaries,
            examples=examples,
            clients=clients or default_clients(source, options, DEFAULT_CLIENTS),
            rounds=rounds,
            seed=seed,
            delta=delta,
            confidence=confidence,
            secure=secure,
            options=with_shared_options(source, options, recipe),
        )

    # The audit gives a lower bound, so it refutes a claimed epsilon that is below it.
    claim_holds = claimed_epsilon is None or audit.finding.epsilon <= claimed_epsilon
    if json_:
        print_json(_audit_as_json(audit, claimed_epsilon, claim_holds))
    else:
        _print_audit(audit, claimed_epsilon)
    if not claim_holds:
        raise typer.Exit(FAILED)


def read_claim(argument: str) -> tuple[float, float | None]:
    """Return the epsilon and delta that --accounted names: a number, whose delta is None, or a JSON file with both.

    Raises:
        OperatorError: The argument is neither, or the epsilon is negative or not finite.
    """
    try:
        return _validate_epsilon(float(argument), argument), None
    except ValueError:
        pass  # not a number, so try it as a path

    try:
        claim = json.loads(Path(argument).read_bytes())
        return _validate_epsilon(float(claim["epsilon"]), argument), float(claim["delta"])
    except OSError, ValueError, TypeError, KeyError:
        raise OperatorError(
            f'{argument!r} is neither a number nor a JSON file such as {{"epsilon": 3.2, "delta": 1e-5}}'
        ) from None


def _validate_epsilon(epsilon: float, source: str) -> float:
    if not (math.isfinite(epsilon) and epsilon >= 0):
        raise OperatorError(f"{source}: epsilon must be a finite number of 0 or more")
    return epsilon


def _audit_as_json(audit: Audit, claimed_epsilon: float | None, claim_holds: bool) -> dict[str, Any]:
    """Return the document that `murmur audit privacy --json` prints."""
    finding = audit.finding
    return {
        "unit": UNITS[audit.unit],
        "canaries": finding.canaries,
        "included": audit.included,  # the number of canaries that took part
        "guesses": finding.guesses,  # of whether a canary took part
        "correct": finding.correct,
        "tries": finding.tries,  # how many different numbers of guesses were tried; the bound is the best of them
        "epsilon_at_least": finding.epsilon,
        "delta": finding.delta,
        "confidence": finding.confidence,
        "epsilon_accounted": claimed_epsilon,
        "holds": claim_holds,
        "assumptions": list(ASSUMPTIONS),
    }


def _print_audit(audit: Audit, claimed_epsilon: float | None) -> None:
    """Print the measured lower bound next to the accounted epsilon, the verdict, its assumptions and its source."""
    finding = audit.finding
    rows = (
        ("epsilon, accounted", "none given" if claimed_epsilon is None else f"{claimed_epsilon:g}"),
        ("epsilon, at least", f"{finding.epsilon:.3f}"),
        ("delta", f"{finding.delta:g}"),
        ("confidence", f"{finding.confidence:g}, the best of {finding.tries} numbers of guesses included"),
        ("unit", UNITS[audit.unit]),
        ("canaries", f"{finding.canaries}, {audit.included} of them in the run by fair coins"),
        ("guesses", f"{finding.correct} of {finding.guesses} right"),
    )
    print_table("Privacy of one run", ("", ""), rows)

    if claimed_epsilon is not None and finding.epsilon > claimed_epsilon:
        verdict = "[bold red]The accounted epsilon is too low[/], or one of these assumptions is wrong:"
    elif claimed_epsilon is None and audit.history.recipe.dp.mode == "off":
        verdict = "No differential privacy, so there is no epsilon to check. Assumptions:"
    else:
        verdict = "An audit can refute an epsilon, but never prove that a run is private. Assumptions:"
    out.print(verdict, soft_wrap=True)
    for assumption in ASSUMPTIONS:
        out.print(f"  - {assumption}", soft_wrap=True)
    out.print("Steinke, Nasr and Jagielski 2023, arXiv:2305.08846, corollary 5.4", style="dim", soft_wrap=True)
