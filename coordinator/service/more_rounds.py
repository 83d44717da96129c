"""The settings of a run that gets more rounds. A script gets more epochs through its argument for them."""

from collections.abc import Sequence
from copy import deepcopy

from murmur.protocol.recipe import Recipe, apply_changes
from murmur.protocol.recipes.own_settings import extended_length
from murmur.protocol.recipes.provenance import Provenance, Source
from murmur.protocol.recipes.resolve_auto import few_rounds_warning
from murmur.protocol.recipes.site_arguments import open_at_site
from murmur.protocol.recipes.sites import sites_with_task
from murmur.protocol.views import ClientView, RunView
from murmur.web.run.traffic import without_traffic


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

    warnings = tuple(warning for warning in provenance.warnings if warning != few_rounds_warning(run.rounds))
    changes: dict[str, object] = {"epochs_argument": name, "warnings": warnings}
    changes["preparation"] = without_traffic(provenance.preparation)
    if provenance.request:  # without one, a clone would take the sources for the user's request
        changes |= {"request": request, "sources": provenance.sources | {"rounds": Source.USER}}
    return recipe, provenance.model_copy(update=changes)


def _argument_for_epochs(run: RunView, provenance: Provenance, clients: Sequence[ClientView]) -> str:
    """Return the argument for the length of the script's loop, if all sites have opened it."""
    name = provenance.argument_for_length(run.arguments)
    recipe = run.recipe
    opened = [open_at_site(site.info, recipe.task, recipe.task_sha256) for site in sites_with_task(recipe, clients)]
    return name if all(name in arguments for arguments in opened) else ""
