"""What a coordinator knows about a run's task from its sites' polls."""

from collections.abc import Sequence

from ..errors import OperatorError
from ..flower_apps import UNKNOWN_STRATEGY, AppRun
from ..messages import AnnouncedPolicy
from ..run_kinds import RunKind
from ..site_code import is_same_code
from ..task_references import BUILT_IN, SCRIPT
from ..views import ClientView, RunView
from .built_in import REQUIRED_OPTION, built_in_defaults
from .choices import Choices
from .flower_noise import drops_noise, with_recorded_choice
from .inputs import InputKind
from .profile import TaskProfile
from .recipe import Recipe
from .resolve import Resolved, resolve


def resolve_for_sites(
    recipe: Recipe, clients: Sequence[ClientView], profile: TaskProfile | None = None, choices: Choices | None = None
) -> Resolved:
    """Return the settings of a real run.

    Args:
        recipe: The user's recipe.
        clients: All clients of the coordinator.
        profile: That of the run's code, if somebody has loaded it.
        choices: The user's choices, if the recipe no longer shows them.

    Raises:
        OperatorError: As in `resolve`; or the run would drop a Flower app's noise.
    """
    choices = choices or Choices.of(recipe)
    sites = sites_with_task(recipe, clients)
    if recipe.run_kind is not RunKind.TRAINING:
        return resolve(choices, TaskProfile(), prefers_auto=False)
    if profile is None or (profile.kind is InputKind.BUILT_IN and not profile.defaults):
        profile = profile_at_sites(recipe, sites)

    all_run_auto = all(AnnouncedPolicy.in_info(site.info).runs_auto for site in sites)
    apps = _credible_apps(sites, recipe.task)
    resolved = resolve(choices, profile, sites=len(sites), site_apps=apps, prefers_auto=all_run_auto)
    return Resolved(_with_checked_noise(resolved.recipe, choices, sites), resolved.provenance)


def sites_with_task(recipe: Recipe, clients: Sequence[ClientView]) -> list[ClientView]:
    """Return the approved sites that the recipe allows, without those that have reported other tasks only."""
    allowed = {*recipe.cohort.among([client.id for client in clients if client.state == "active"])}
    sites = [client for client in clients if client.id in allowed]
    return [site for site in sites if recipe.task in (site.info.get("tasks") or (recipe.task,))]


def kind_at_sites(task: str, sites: Sequence[ClientView]) -> InputKind:
    """Return whether the sites have a Flower app, a script, or any other task under this name."""
    connected = [site for site in sites if _has_polled(site)] or sites
    if connected and all(reported_app(site, task) for site in connected):
        return InputKind.FLOWER
    return InputKind.SCRIPT if _class_at_sites(task, sites) == SCRIPT else InputKind.TASK


def profile_at_sites(recipe: Recipe, sites: Sequence[ClientView]) -> TaskProfile:
    """Return what is known about a task that nobody has loaded: its kind, and a built-in task's defaults."""
    name = recipe.task if recipe.task in BUILT_IN else _class_at_sites(recipe.task, sites).lower()
    is_built_in = REQUIRED_OPTION.get(name) in recipe.task_options
    if is_built_in and (defaults := built_in_defaults(name, recipe.task_options)):
        return TaskProfile.of_built_in(defaults)
    return TaskProfile(kind=kind_at_sites(recipe.task, sites))


def codes_at_sites(task: str, sites: Sequence[ClientView]) -> set[str]:
    """Return the task's code at the sites that have reported it, each as "SHA256:Class"."""
    return {code for site in sites if (code := site.info.get("code", {}).get(task))}


def has_code_of(earlier: RunView, recipe: Recipe, sites: Sequence[ClientView]) -> bool:
    """Return whether a new run will have the code that has made an earlier run's first model, as far as is known."""
    codes = {recipe.task_sha256} if recipe.task_sha256 else codes_at_sites(recipe.task, sites)
    return all(is_same_code(code, earlier.model_code or earlier.code) for code in codes)


def reported_app(site: ClientView, task: str) -> AppRun | None:
    """Return the run of the Flower app that a site has as this task; None if it has reported none."""
    app = site.info.get("apps", {}).get(task)
    return None if app is None else AppRun.model_validate(app)


def _has_polled(site: ClientView) -> bool:
    """Return whether a site has said what it has installed. Its enrollment only names its tasks."""
    return bool(site.info.get("algorithms") or site.info.get("apps"))


def _credible_apps(sites: Sequence[ClientView], task: str) -> dict[str, AppRun]:
    """Return the sites' reports by name. Their ServerApps count only if most connected sites report one.

    Otherwise a single site could decide a run's algorithm and its noise.
    """
    reports = {site.id: app for site in sites if (app := reported_app(site, task))}
    with_server_app = {site for site, app in reports.items() if app.strategy or app.only_answers}
    connected = sum(bool(site.info.get("tasks")) for site in sites)
    if 2 * len(with_server_app) > connected:
        return {site: app if site in with_server_app else AppRun(train=app.train) for site, app in reports.items()}

    differences = (UNKNOWN_STRATEGY,)
    if with_server_app:
        differences += (f"only {len(with_server_app)} of {connected} sites report a ServerApp: use --task flower:APP",)
    return {site: AppRun(train=app.train, differences=differences) for site, app in reports.items()}


def _class_at_sites(task: str, sites: Sequence[ClientView]) -> str:
    """Return the name of the class that all sites have as this task; "" if they differ."""
    classes = {code.partition(":")[2] for code in codes_at_sites(task, sites)}
    return classes.pop() if len(classes) == 1 else ""


def _with_checked_noise(recipe: Recipe, choices: Choices, sites: Sequence[ClientView]) -> Recipe:
    """Record the user's choice about a Flower app's noise. Raise OperatorError if no site could train without one."""
    apps = [reported_app(site, recipe.task) for site in sites if _has_polled(site)]
    if apps and not any(apps):  # the task is no Flower app
        return recipe

    recipe = with_recorded_choice(recipe, choices)
    if apps and all(app and drops_noise(recipe, app) for app in apps):
        raise OperatorError(
            "the sites' Flower app asks for differential privacy that this recipe lacks: start from a recipe without "
            "[dp], with --task flower:APP, or set dp.replaces_app = true to do without",
            key="dp.mode",
        )
    return recipe
