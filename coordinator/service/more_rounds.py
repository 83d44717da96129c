"""The settings of a run that gets more rounds. A script gets more epochs through its argument for them."""

import re
from collections.abc import Sequence
from copy import deepcopy

from murmur.protocol.recipe import Recipe, apply_changes
from murmur.protocol.recipes.own_settings import extended_length
from murmur.protocol.recipes.provenance import Provenance, Source
from murmur.protocol.recipes.site_arguments import open_at_site
from murmur.protocol.recipes.sites import sites_with_task
from murmur.protocol.views import ClientView, RunView

_PREFIXES = r"(\w+\.)*((num|number|nb|no|n|of|max|total|train|training)_?)*"
_NAMES = {"epoch": re.compile(_PREFIXES + "epochs?"), "step": re.compile(_PREFIXES + "(step|iter|iteration)s?")}


def with_more_rounds(run: RunView, recipe: Recipe, clients: Sequence[ClientView]) -> tuple[Recipe, Provenance | None]:
    """Return a run's new recipe with the epochs that its rounds need, and its provenance with the user's new choice."""
    provenance = run.provenance
    if provenance is None or recipe.rounds == run.rounds:
        return recipe, provenance

    epochs = recipe.run_timetable.epochs_in(recipe.rounds)
    request = deepcopy(provenance.request)
    name = _argument_for_epochs(run, provenance, clients)
    if name:
        length = extended_length(int(recipe.args.get(name) or run.arguments[name] or 0), epochs, recipe.train.epochs)
        recipe = recipe.model_copy(update={"args": recipe.args | {name: length}})
        apply_changes(request, {f"args__{name}": length})

    # A clone gets these rounds, unless it takes them from its script.
    if name and "rounds" in request:
        request["rounds"] = epochs
    elif not run.is_script and recipe.divided_epochs:
        request.pop("rounds", None)
        apply_changes(request, {"train__total_epochs": epochs})
    elif not run.is_script:
        request["rounds"] = recipe.rounds
        request.get("train", {}).pop("total_epochs", None)

    changes: dict[str, object] = {"epochs_argument": name}
    if provenance.request:  # without one, a clone would take the sources for the user's request
        changes |= {"request": request, "sources": provenance.sources | {"rounds": Source.USER}}
    return recipe, provenance.model_copy(update=changes)


def _argument_for_epochs(run: RunView, provenance: Provenance, clients: Sequence[ClientView]) -> str:
    """Return the argument that has a usual name and the length of the script's loop, if all sites have opened it."""
    loop = provenance.profile.loop
    if loop is None:
        return ""
    names = [
        name for name, value in run.arguments.items() if value == loop.length and _NAMES[loop.unit].fullmatch(name)
    ]
    if provenance.epochs_argument in run.arguments:  # an earlier extension has raised it
        names = [provenance.epochs_argument]

    recipe = run.recipe
    sites = sites_with_task(recipe, clients)
    opened = [open_at_site(site.info, recipe.task, recipe.task_sha256) for site in sites]
    return names[0] if len(names) == 1 and all(names[0] in arguments for arguments in opened) else ""
