"""Computes the values of `murmur.shared` at real sites, in a short run before the training.

Two such runs could be subtracted, and would show the rows that have changed in between. So a task keeps its values.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from murmur.client import Client
from murmur.engine.shared.encoding import decode
from murmur.privacy.subtraction import revealed
from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.sites import codes_at_sites, sites_with_task
from murmur.protocol.run_kinds import SHARED, RunKind
from murmur.protocol.shared_values import NOT_IN_BUDGET, SharedValue, format_values, parse_values, without_sums
from murmur.protocol.site_code import is_same_code
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.tensors import Layout, TensorSpec, write_file
from murmur.protocol.views import RunView
from murmur.run_waits import watch_aloud
from murmur.study_results import download

MAX_ROUNDS = 2000  # a StandardScaler takes 2, an encoder 4, and a median 12


class EarlierValues(NamedTuple):
    """The values that the sites have last computed for a task.

    Attributes:
        values: As a new run would get them, with its own values that sums can't give.
        is_current: Whether the sites' code, the task's options and those other values are still the same.
    """

    run: RunView
    values: str
    is_current: bool


class SumsRefused(OperatorError):
    """The sites don't compute new values, because they could be subtracted from earlier ones."""


def earlier_values(client: Client, recipe: Recipe, own_values: str) -> EarlierValues | None:
    """Return the task's newest values that have all those of `own_values` which sums can give; None if none do."""
    sample_values = parse_values(own_values)
    needed = {name for name, value in sample_values.items() if value.has_sums}

    for run in client.runs(task=recipe.task):
        if run.recipe.run_kind is not RunKind.SHARED or run.state != "finished":
            continue
        try:
            text = _values_of(client, run.id)
        except NotFound:  # its file was deleted
            continue
        pooled = {name: value for name, value in parse_values(text).items() if value.is_pooled}
        if all(name in pooled and _form_of(pooled[name]) == _form_of(sample_values[name]) for name in needed):
            values = format_values(sample_values | {name: pooled[name] for name in needed})
            is_current = without_sums(text) == without_sums(own_values) and _has_same_code(client, recipe, run)
            return EarlierValues(run, values, is_current)
    return None


def sites_for_sums(client: Client, recipe: Recipe) -> list[str]:
    """Return the sites that would train with this recipe: those that are online, if they are enough."""
    sites = [site for site in sites_with_task(recipe, client.clients()) if site.info.get("tasks")]
    online = [site.id for site in sites if site.online]
    return online if len(online) >= recipe.cohort.min else [site.id for site in sites]


def why_no_sums(client: Client, recipe: Recipe, sites: Sequence[str]) -> str:
    """Return why these sites must not compute values for this recipe, or "" if they may."""
    if recipe.dp.mode != "off":
        return NOT_IN_BUDGET
    if not recipe.secure.on:
        return ""

    earlier_runs = [run for run in client.runs(task=recipe.task) if run.recipe.run_kind is RunKind.SHARED]
    earlier_sites = [[*run.recipe.cohort.clients] for run in earlier_runs if run.version and run.recipe.secure.on]
    if exposed := revealed(earlier_sites, [[*sites]], min_sites=MIN_SITES):
        return f"an earlier run had other sites, and the difference would show the sums of {', '.join(sorted(exposed))}"
    return ""


def start_sums(client: Client, recipe: Recipe, sites: Sequence[str], given: str) -> str:
    """Start the run, and return its id. `given` has the values that sums can't give."""
    if len(sites) < recipe.cohort.min:
        raise OperatorError(
            f"murmur.shared needs {recipe.cohort.min} sites with the task {recipe.task} before the run starts, and "
            f"there are {len(sites)}: start their agents first"
        )
    settings = recipe.model_dump(include={"task", "task_sha256", "task_options"}) | {
        "name": f"{recipe.name[:50]}-shared",
        "description": f"The values of murmur.shared for the training of {recipe.name}",
        "rounds": MAX_ROUNDS,
        "metrics": [],
        "cohort": recipe.cohort.model_dump(include={"attempts", "patience_s"})
        | {"min": len(sites), "clients": [*sites]},
        "secure": recipe.secure.model_dump(
            include={"on", "threshold", "degree", "corrupt", "dropout"}, exclude_defaults=True
        ),
        "strategy": {"name": SHARED},
    }
    content = np.frombuffer(given.encode(), np.uint8)
    with TemporaryDirectory() as folder:
        first_version = Path(folder, "given.safetensors")
        write_file(first_version, {"given": content}, Layout((TensorSpec("given", "U8", content.shape),)))
        return client.start_run(parse_recipe(settings), first_version)


def wait_for_values(client: Client, run_id: str) -> str:
    """Return the result of a run from `start_sums`. If the wait is interrupted, the run is stopped.

    Raises:
        SumsRefused: The difference to an earlier run would reveal a site, or a few rows.
        OperatorError: The run has failed for another reason.
    """
    try:
        for _ in watch_aloud(client, run_id):
            pass
    except KeyboardInterrupt:
        client.stop_run(run_id)
        raise

    run = client.run(run_id, rounds=0).run
    if run.why.code in (Why.ROWS_CHANGED, Why.NO_STATISTIC_ACCEPTED):
        raise SumsRefused(run.why)
    if run.state != "finished":
        raise OperatorError(f"the sites could not compute the shared values ({run_id}): {run.reason or run.state}")
    if values := _values_of(client, run_id):
        return values
    raise OperatorError(f"the shared values need more than {MAX_ROUNDS} rounds: fit one encoder to all columns")


def _form_of(value: SharedValue) -> object:
    """Return what an earlier value must have in common with the code's: an estimator's class and columns."""
    if not value.is_estimator:
        return None
    decoded = decode(value.encoded)
    fitted_columns = len(decoded.get("fit", {}).get("table", ()))
    return decoded["class"], decoded["columns"], decoded.get("width", fitted_columns)


def _values_of(client: Client, run_id: str) -> str:
    result = download(client, client.version(run_id).sha256)
    return np.asarray(result["values"]).tobytes().decode() if "values" in result else ""


def _has_same_code(client: Client, recipe: Recipe, earlier: RunView) -> bool:
    installed_codes = codes_at_sites(recipe.task, sites_with_task(recipe, client.clients()))
    codes = {recipe.task_sha256} if recipe.task_sha256 else installed_codes
    has_same_options = earlier.recipe.task_options == recipe.task_options
    return has_same_options and all(is_same_code(code, earlier.code) for code in codes)
