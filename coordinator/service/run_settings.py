"""Gives `resolve` the profile of a real run's code, which the coordinator never loads.

The profile comes from whoever starts the run, or else from the run that it clones or continues, or else from the site
that creates its first model, or would have.
"""

from collections.abc import Iterator, Sequence

from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import TASK_OPTIMIZER, check_optimizer
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.built_in import REQUIRED_OPTION
from murmur.protocol.recipes.choices import DEFAULTS, Choices, request_values, settings_of
from murmur.protocol.recipes.clones import with_sources_of
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import MAX_REPORTED_METRICS, TaskProfile, TaskReport
from murmur.protocol.recipes.provenance import Provenance, Source
from murmur.protocol.recipes.resolve import Resolved
from murmur.protocol.recipes.site_arguments import require_possible
from murmur.protocol.recipes.sites import codes_at_sites, has_code_of, kind_at_sites, resolve_for_sites, sites_with_task
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.system.declared_arguments import declarations_in_offer
from murmur.protocol.task_references import names_script
from murmur.protocol.views import ClientView, RunView

from ..store import Store

_NAME_THE_CODE = "name it, as in `murmur run start CODE --recipe FILE`"


def of_new_run(
    store: Store, recipe: Recipe, model: str | None, profile: TaskProfile | None = None, clone_of: str = ""
) -> Resolved:
    """Return the settings of a run that starts from the model with this hash, or from one that a site creates.

    Raises:
        NotFound: There is no run `clone_of`.
        OperatorError: As in `resolve_for_sites`.
    """
    clients = store.clients.all()
    if recipe.run_kind is not RunKind.TRAINING:
        return resolve_for_sites(recipe, clients)

    original = store.runs.view(clone_of) if clone_of else None
    if profile is None and (earlier := original or _run_of_model(store, model)):
        profile = _inherited_profile(earlier, recipe, clients)

    offer = store.offers.find(recipe.task_sha256)
    if profile is None and offer and names_script(offer.reference):
        profile = TaskProfile(kind=InputKind.SCRIPT)
    declared = {name: one.argument for name, one in declarations_in_offer(offer).by_name.items()} if offer else None
    require_possible(recipe, sites_with_task(recipe, clients), declared)

    resolved = resolve_for_sites(recipe, clients, profile)
    provenance = with_sources_of(original, resolved) if original else resolved.provenance
    resolved = Resolved(resolved.recipe, provenance.model_copy(update={"request": request_values(recipe)}))
    if model and not asks_sites(resolved, clients, original):
        return resolved.with_warnings(*_gaps(resolved, clients))
    return resolved


def asks_sites(resolved: Resolved, clients: Sequence[ClientView], original: RunView | None) -> bool:
    """Return whether a run from a stored model first asks its sites for the settings of their code.

    A script's run does, and a clone whose original knew them for other code. So does a run of `auto`, which a task
    with its own loop can't follow.
    """
    recipe, provenance = resolved
    if provenance.profile.is_loaded or not _can_describe(recipe, clients):
        return False
    was_known = original is not None and original.provenance is not None and original.provenance.profile.is_loaded
    kind = provenance.profile.kind
    return kind is InputKind.SCRIPT or (kind is InputKind.TASK and (was_known or recipe.strategy.is_auto))


def _can_describe(recipe: Recipe, clients: Sequence[ClientView]) -> bool:
    sites = sites_with_task(recipe, clients)
    trains = recipe.run_kind is RunKind.TRAINING and recipe.rounds > 0
    return trains and bool(sites)


def complete(store: Store, run_id: str, report: TaskReport, *, by: str) -> None:
    """Resolve a run again with the report of the site `by`. If its code was known, only add its model's use."""
    run = store.runs.view(run_id)
    if run.provenance is None or run.recipe.run_kind is not RunKind.TRAINING:
        return
    if run.provenance.profile.is_loaded:
        profile = run.provenance.profile.model_copy(update={"use": report.use, "model_code": report.model_code})
        store.runs.complete_recipe(run_id, run.recipe, run.provenance.model_copy(update={"profile": profile}), by=by)
        return

    clients = store.clients.all()
    kind = kind_at_sites(run.recipe.task, sites_with_task(run.recipe, clients))
    if run.provenance.profile.kind is InputKind.SCRIPT:  # sites don't report the kind of an offer
        kind = InputKind.SCRIPT
    has_own_training = {kind, report.kind} & {InputKind.SCRIPT, InputKind.FLOWER}
    if has_own_training and report.kind is not kind:  # the other sites have another kind of code
        return
    profile = TaskProfile(**dict(report), is_loaded=True)
    profile = profile.model_copy(update={"metrics": report.metrics[:MAX_REPORTED_METRICS]})
    if kind is not InputKind.SCRIPT or run.recipe.dp.mode != "off":  # one site must not raise the privacy cost of all
        profile = profile.model_copy(update={"loop": None})

    try:
        resolved = resolve_for_sites(run.recipe, clients, profile, _choices_of(run.recipe, run.provenance))
        check_train_optimizer(resolved.recipe)
    except OperatorError as error:  # if the report is true, the first round fails at every site
        resolved = Resolved(run.recipe, run.provenance).with_warnings(f"{by} reports that {error.detail}")
    else:
        at_start = run.provenance
        if run.recipe.strategy.is_auto:  # it has other rounds now, or has become FedAvg
            at_start = at_start.model_copy(update={"notes": ()})
        resolved = Resolved(resolved.recipe, _merged(at_start, resolved.provenance))
        resolved = resolved.with_warnings(*_gaps(resolved, clients))
    store.runs.complete_recipe(run_id, resolved.recipe, resolved.provenance, by=by)


def check_train_optimizer(recipe: Recipe) -> None:
    if recipe.train.optimizer != TASK_OPTIMIZER:
        check_optimizer(recipe.train.optimizer, recipe.train.optimizer_options, "train.optimizer")


def _choices_of(recipe: Recipe, provenance: Provenance) -> Choices:
    """Return the choices of a run that has started. Only its rounds, metrics, [train] and [stop] may still be open."""
    chosen: dict[str, object] = {}
    stored: dict[str, object] = {}
    for key, value in settings_of(recipe.without_timetable()).items():
        source = provenance.sources.get(key)
        is_open = key in ("rounds", "metrics") or key.startswith(("train.", "stop."))
        if source is Source.USER:
            chosen[key] = value
        elif source is Source.TASK or not is_open or value != DEFAULTS[key]:
            stored[key] = value
    return Choices(chosen=chosen, stored=stored)


def _merged(at_start: Provenance, later: Provenance) -> Provenance:
    adopted = {key: source for key, source in at_start.sources.items() if source is Source.TASK}
    warnings = dict.fromkeys((*at_start.warnings, *later.warnings))
    return Provenance(
        sources=later.sources | adopted,
        profile=later.profile,
        notes=at_start.notes or later.notes,
        preparation=at_start.preparation,
        warnings=tuple(warnings),
        request=at_start.request,
    )


def _run_of_model(store: Store, model: str | None) -> RunView | None:
    found = store.runs.with_hash(model, prefer_trained=True) if model else None
    return next(iter(store.runs.by_ids([found[0]])), None) if found else None


def _inherited_profile(earlier: RunView, recipe: Recipe, clients: Sequence[ClientView]) -> TaskProfile | None:
    """Return the profile of an earlier run, if that had the code and the options that the new one will have."""
    if earlier.provenance is None or earlier.simulation or not earlier.provenance.profile.is_loaded:
        return None
    if (earlier.recipe.task, earlier.recipe.code_options) != (recipe.task, recipe.code_options):
        return None
    if not has_code_of(earlier, recipe, sites_with_task(recipe, clients)):
        return None
    if earlier.is_script and _can_describe(recipe, clients):  # their own arguments may have changed
        return None

    profile = earlier.provenance.profile
    length = profile.loop and profile.loop.length
    if length and "rounds" in Choices.of(recipe).chosen and recipe.rounds * recipe.train.epochs > length:
        return profile.model_copy(update={"loop": None})  # the sites' arguments may have changed; they check it
    return profile


def _gaps(resolved: Resolved, clients: Sequence[ClientView]) -> Iterator[str]:
    """Yield a warning for each setting that differs from a simulation's, because too little is known about the code."""
    recipe, provenance = resolved
    profile = provenance.profile
    if not recipe.rounds:
        return
    if profile.kind is InputKind.SCRIPT and not profile.loop and "rounds" not in provenance.sources:
        yield f"the script's epochs are unknown, so the run has {recipe.rounds} rounds: {_NAME_THE_CODE}"
    if profile.kind is not InputKind.TASK or provenance.sources.get("train.optimizer") is not Source.CODE_IF_ANY:
        return

    may_be_built_in = any(option in recipe.task_options for option in REQUIRED_OPTION.values())
    if may_be_built_in and not codes_at_sites(recipe.task, clients):
        yield f"if {recipe.task} is a built-in task, the run lacks its defaults: start the agents first, or set [train]"
