"""Computes the values of `murmur.shared` at real sites, in a short run before the training."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from murmur.client import Client
from murmur.privacy.subtraction import revealed
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.sites import sites_with_task
from murmur.protocol.run_kinds import SHARED, RunKind
from murmur.protocol.shared_values import NOT_IN_BUDGET
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.tensors import Layout, TensorSpec, write_file
from murmur.run_waits import watch_aloud
from murmur.study_results import download

MAX_ROUNDS = 2000  # a StandardScaler takes 2, an encoder 4, and a median 12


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
    """Return the result of a run from `start_sums`. If the wait is interrupted, the run is stopped."""
    try:
        for _ in watch_aloud(client, run_id):
            pass
    except KeyboardInterrupt:
        client.stop_run(run_id)
        raise

    run = client.run(run_id, rounds=0).run
    if run.state != "finished":
        raise OperatorError(f"the sites could not compute the shared values ({run_id}): {run.reason or run.state}")
    result = download(client, client.version(run_id).sha256)
    if "values" not in result:
        raise OperatorError(f"the shared values need more than {MAX_ROUNDS} rounds: fit one encoder to all columns")
    return np.asarray(result["values"]).tobytes().decode()
