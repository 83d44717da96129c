"""Which values of `murmur.shared` a run may get: those of an earlier run of values, or new ones.

Two such runs could be subtracted, and would show the rows that have changed in between. So a task keeps its values.
If its sites or a few rows have changed, edited code only gets sums of new columns: see `engine.shared.earlier_columns`.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from murmur.privacy.subtraction import revealed
from murmur.protocol.errors import NotFound
from murmur.protocol.reasons import Why, as_reason
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.sites import codes_at_sites, sites_with_task
from murmur.protocol.run_kinds import SHARED
from murmur.protocol.shared_values import (
    BY_COLUMN,
    NOT_IN_BUDGET,
    format_values,
    parse_values,
    value_names,
    without_sums,
)
from murmur.protocol.site_code import is_same_code
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.tensors import Layout, TensorSpec, map_file, read_layout, write_file
from murmur.protocol.totals_answers import known_to_readers
from murmur.protocol.views import RunView

from ..blobs import Blobs
from ..store import Store

MAX_ROUNDS = 2000  # a StandardScaler takes 2, an encoder 4, and a median 12


class EarlierValues(NamedTuple):
    """Values that the sites have computed for a task.

    Attributes:
        values: As a new run would get them, with its own values that sums can't give.
        is_current: Whether the sites' code, its options and arguments, and those other values are still the same.
    """

    run: RunView
    values: str
    is_current: bool

    @property
    def note(self) -> str:
        names = ", ".join(value_names(self.values, is_pooled=True))
        sites = ", ".join(self.run.recipe.cohort.clients)
        return f"The run keeps the shared values of {self.run.id}, from {sites} on {self.run.created_at:%F}: {names}"

    def warning(self, why_no_sums: str) -> str:
        """Return what a run says if it has wanted new values, and gets these."""
        why = as_reason(why_no_sums)
        if why.code is Why.ROWS_CHANGED:  # its own remedies are for a run that has failed
            why_no_sums = (
                f"they would reveal the few rows that have changed at {why.values['clients']}. "
                f"You can renew them once {why.values['n']} rows have changed there"
            )
        warning = f"{self.note}. There are no new ones, because {why_no_sums}"
        if not self.is_current:
            warning += ". The code or its options have changed since: if that changes these values, write them into it"
        return warning


def earlier_values(store: Store, blobs: Blobs, recipe: Recipe, given: str) -> EarlierValues | None:
    """Return the task's newest values that are current, or else its newest; None if it has none."""
    newest = None
    for earlier in _all_earlier_values(store, blobs, recipe, given):
        if earlier.is_current:
            return earlier
        newest = newest or earlier
    return newest


def why_no_sums(store: Store, recipe: Recipe, sites: Sequence[str]) -> str:
    """Return why these sites must not compute values for this recipe, or "" if they may."""
    if recipe.dp.mode != "off":
        return NOT_IN_BUDGET
    if not recipe.secure.on:
        return ""

    earlier_runs = store.runs.of_values(recipe.task)
    earlier_sites = [[*run.recipe.cohort.clients] for run in earlier_runs if run.version and run.recipe.secure.on]
    agreed = known_to_readers(store.totals_answers.by_site())
    # After sums by column, the same sites again would be no safer: their columns are partly those of other sites.
    exposed = revealed(earlier_sites, [[*sites]], min_sites=MIN_SITES, agreed=agreed)
    for earlier in earlier_sites:
        exposed |= revealed([earlier], [[*sites]], min_sites=MIN_SITES, agreed=agreed)
    if exposed:
        return f"an earlier run had other sites, and the difference would show the sums of {', '.join(sorted(exposed))}"
    return ""


def without_values(why_no_sums: str) -> str:
    """Return why a run ends if it gets neither new values nor earlier ones, with the remedy."""
    why = as_reason(why_no_sums)
    remedy = "Write the values into the code, or ask these sites to run `murmur client totals yes`"
    if why.code is Why.ROWS_CHANGED:
        clients = why.values["clients"]
        why_no_sums = f"fewer than {why.values['n']} rows have changed at {clients} since run {why.values['run']}"
        remedy = f"Write the values into the code, or wait until more rows have changed at {clients}"
    elif why_no_sums == NOT_IN_BUDGET:
        remedy = "Write the values into the code, or start the run with a public sample and dp.public_sample = true"
    return f"the sites can't compute the shared values, because {why_no_sums}. No earlier run has them all. {remedy}"


def recipe_of_values(recipe: Recipe, sites: Sequence[str], *, by_column: bool = False) -> Recipe:
    """Return the settings of the run of values that prepares a training."""
    cohort = recipe.cohort.model_dump(include={"attempts", "patience_s"}) | {"min": len(sites), "clients": [*sites]}
    masks = recipe.secure.model_dump(include={"on", "threshold", "degree", "corrupt", "dropout"}, exclude_defaults=True)
    settings = recipe.model_dump(include={"task", "task_sha256", "task_options", "args"}) | {
        "name": f"{recipe.name[:50]}-shared",
        "description": f"The values of murmur.shared for the training of {recipe.name}",
        "rounds": MAX_ROUNDS,
        "metrics": [],
        "cohort": cohort,
        "secure": masks,
        "strategy": {"name": SHARED, "options": {BY_COLUMN: True} if by_column else {}},
    }
    return parse_recipe(settings)


def store_given(blobs: Blobs, given: str, earlier: str | None = None) -> str:
    """Store what a run of values starts from: the values that sums can't give, and any `earlier`. Return the blob."""
    texts = {"given": given} if earlier is None else {"earlier": earlier, "given": given}
    contents = {name: np.frombuffer(text.encode(), np.uint8) for name, text in texts.items()}
    layout = Layout(tuple(TensorSpec(name, "U8", content.shape) for name, content in contents.items()))
    with blobs.new() as path:
        write_file(path, contents, layout)
        return blobs.adopt(path)


def result_of(store: Store, blobs: Blobs, run: str) -> str:
    """Return the values of a finished run; "" if it has run out of rounds, or its file is gone."""
    (last,) = store.runs.versions(run, most=1)
    if last.deleted:
        return ""
    try:
        path = blobs.path(last.sha256)
    except NotFound:
        return ""
    tensors = map_file(path, read_layout(path))
    return tensors["values"].tobytes().decode() if "values" in tensors else ""


def _all_earlier_values(store: Store, blobs: Blobs, recipe: Recipe, given: str) -> Iterator[EarlierValues]:
    for run in store.runs.of_values(recipe.task):
        values = result_of(store, blobs, run.id) if run.state == "finished" else ""
        if values:
            has_same_sample = given in ("", without_sums(values))
            is_current = has_same_sample and _has_same_code(store, recipe, run)
            yield EarlierValues(run, format_values(parse_values(values) | parse_values(given)), is_current)


def _has_same_code(store: Store, recipe: Recipe, earlier: RunView) -> bool:
    installed_codes = codes_at_sites(recipe.task, sites_with_task(recipe, store.clients.all()))
    codes = {recipe.task_sha256} if recipe.task_sha256 else installed_codes
    has_same_options = earlier.recipe.code_options == recipe.code_options
    return has_same_options and all(is_same_code(code, earlier.code) for code in codes)
