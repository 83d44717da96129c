"""The part of the service that starts runs. An estimate takes the same steps, and only stores nothing."""

import secrets
from collections.abc import Callable
from typing import NamedTuple

from murmur.aggregation.control_variates import without_extras
from murmur.aggregation.flower.installed import require_flwr
from murmur.privacy.dp.plan import check_run
from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import check_optimizer, suggest_names
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe, new_seed
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.recipes.resolve import Resolved
from murmur.protocol.recipes.sites import has_code_of, sites_with_task
from murmur.protocol.shared_values import require_public_sample, warnings_about_budget
from murmur.protocol.tensors import Layout, TensorSpec, read_layout
from murmur.protocol.views import (
    RunEstimate,
    RunView,
)

from ..blobs import Blobs
from ..core.aggregation_worker import Installed, check_flower_in_new_process
from ..core.assigning import able_creators, may_compare
from ..core.endless_waits import refuse_endless_run
from ..core.first_model import Start, algorithm_file, prepare
from ..core.wakeups import Hub
from ..store import Store
from ..store.preparations import Progress, Stage
from . import evaluations, model_registry, run_settings
from .run_estimate import estimate
from .studies import Studies

SMALLEST_MODEL = Layout((TensorSpec("weight", "F32", (1,)),))  # a recipe that can't train this model can train none


class _NewRun(NamedTuple):
    """A run that has passed all checks. The fields are arguments of `Runs.start`."""

    start: Start
    provenance: Provenance
    progress: Progress
    why_replaced: str


class Starting(Studies):
    """The service's operations that estimate and start a run."""

    _store: Store
    _blobs: Blobs
    _hub: Hub
    algorithms: Installed
    begin_algorithm: Callable[[Recipe, str, tuple[str, ...], Blobs, Installed], Start]

    def estimate(self, recipe: Recipe, sha256: str | None, clone_of: str = "") -> RunEstimate:
        """Estimate a run with this model, without starting it. Raises the same errors as `start_run`.

        Without `sha256`, a client would create the model. Its size is then unknown, so all byte counts are 0, and the
        estimate says how many clients could create it.
        """
        run = self._check_new_run(recipe, sha256, clone_of=clone_of)
        lines = (*run.provenance.notes, *run.provenance.warnings)
        return self._estimate(run).model_copy(update={"flower_app": lines})

    def preview(self, recipe: Recipe, sha256: str | None) -> Resolved:
        """Return the settings that a run from this model would have. Raises OperatorError if it would be refused."""
        return run_settings.of_new_run(self._store, recipe, sha256)

    def _estimate(self, run: _NewRun) -> RunEstimate:
        start = run.start
        recipe = start.recipe
        eligible = recipe.cohort.among(self._store.clients.eligible(recipe.task))

        if not start.sha256:
            creators = able_creators(self._store, eligible, run.progress)
            if run.progress.compares and not may_compare(recipe, eligible):
                creators = []
            without_model = {
                "download_bytes": 0,
                "upload_bytes": 0,
                "worker_bytes": 0,
                "site_memory_bytes": 0,
                "site_disk_bytes": 0,
                "creators": len(creators),
                "compares": run.progress.compares,
                "has_open_rounds": run.provenance.has_open_rounds,
            }
            return estimate(recipe, SMALLEST_MODEL, eligible).model_copy(update=without_model)

        # The model alone, without extra tensors such as control variates.
        layout = without_extras(read_layout(self._blobs.path(start.sha256)))
        custom = start.plan.custom if start.plan else None
        if custom:  # it runs at the sites, so only clients that have this very file count
            with_file = {site.name for site in self._store.sites.all() if custom.is_among(site.algorithms)}
            eligible = [name for name in eligible if name in with_file]
        is_script = run.provenance.profile.kind is InputKind.SCRIPT
        has_open_rounds = run.progress.terms.has_weights and run.provenance.has_open_rounds
        result = estimate(start.recipe, layout, eligible, custom, is_script=is_script)
        return result.model_copy(update={"has_open_rounds": has_open_rounds})

    def _prepare(self, recipe: Recipe, sha256: str | None) -> Start:
        """Check a recipe, and return what its run would start with. Raises OperatorError if the run can't work.

        With the hash of an uploaded model, this makes version 0. Without one, a client will create the model later, so
        only what is independent of the model is checked.
        """
        run_settings.check_train_optimizer(recipe)
        check_optimizer(recipe.strategy.server, recipe.strategy.server_options, "strategy.server")
        if recipe.strategy.flower:
            require_flwr()

        tasks = self._store.clients.tasks()  # None while no client is approved
        if tasks is not None and recipe.task not in tasks:
            suggestion = suggest_names(recipe.task, sorted(tasks))
            raise OperatorError(f"no client has the task {recipe.task!r}{suggestion}", key="task")

        # With a misspelled name, the run would train at the site that should be held out.
        if unknown := sorted({*recipe.cohort.hold_out} - {*self._store.clients.active()}):
            raise OperatorError(
                f"cohort.hold_out names {unknown[0]}, which is no approved client", key="cohort.hold_out"
            )

        if sha256:
            model_registry.require_not_withheld(self._store, sha256)  # as version 0, anyone could download it
            return prepare(
                recipe, sha256, self._blobs, check_flower=check_flower_in_new_process, begin=self._initialize_algorithm
            )

        check_run(recipe, SMALLEST_MODEL)  # the settings of differential privacy
        if recipe.strategy.custom:
            algorithm_files, _ = self.algorithms
            algorithm_file(recipe, algorithm_files)  # raises if the algorithm is not installed
        return Start(recipe=recipe, sha256="", bytes=0)

    def start_run(
        self,
        recipe: Recipe,
        sha256: str | None,
        *,
        by: str,
        owner: str | None = None,
        code: str = "",
        key: str = "",
        profile: TaskProfile | None = None,
        clone_of: str = "",
        values: ValuesRequest | None = None,
        is_from_code: bool = False,
    ) -> str:
        """Start a run, and return its id.

        If a recipe without a seed would repeat an earlier masked run or its first model, it gets a new seed, because
        sites refuse a second sum of nearly the same updates with other clients.

        Args:
            recipe: The run's settings.
            sha256: The hash of the uploaded initial model. Without it, a client creates the model.
            by: The name of the account that starts the run.
            owner: The id of that account.
            code: The SHA-256 of the task's file that created the model, for its lineage; empty if unknown.
            key: An idempotency key of random hex digits. Repeated calls with the same key return the same run.
            profile: What the task brings, if the caller has loaded it.
            clone_of: The id of the run whose recipe this is, apart from the user's changes.
            values: What the caller knows about shared values that the model lacks.
            is_from_code: Whether the caller's code has built the model, so that a clone may build it again.

        Raises:
            NotFound: The model was not uploaded.
            Conflict: An analysis doesn't have the sites of its study's release.
            OperatorError: The model cannot be averaged, the recipe's differential privacy is impossible (with this
                model, in this ring, or within its budget), a Flower strategy is unusable, or the run would wait
                for ever.
        """
        run_id = f"{recipe.name[:20]}-{key[:8] or secrets.token_hex(4)}"
        if key and self._store.runs.has(run_id):
            return run_id

        run = self._check_new_run(recipe, sha256, profile=profile, clone_of=clone_of, values=values)
        start = Start(recipe=run.start.recipe, sha256="", bytes=0) if run.progress.model else run.start
        if model := run.progress.model or start.sha256:  # its run may have been deleted during the checks
            self._blobs.keep(model)
        self._store.runs.start(
            run_id,
            start.recipe,
            sha256=start.sha256,
            by=by,
            code=code if start.sha256 or run.progress.model else "",
            owner=owner,
            size=start.bytes,
            state=start.state,
            plan=start.plan,
            provenance=run.provenance,
            is_from_code=is_from_code,
            why_replaced=run.why_replaced,
            progress=run.progress,
        )
        # Record which sites have other code for the task, for display.
        self._store.run_sites.review(run_id, start.recipe)
        self._hub.wake_conductor()
        return run_id

    def _check_new_run(
        self,
        recipe: Recipe,
        sha256: str | None,
        *,
        profile: TaskProfile | None = None,
        clone_of: str = "",
        values: ValuesRequest | None = None,
    ) -> _NewRun:
        """Decide all that a run starts with. The arguments and the errors are those of `start_run`."""
        self._require_release(recipe)
        has_chosen_seed = "seed" in Choices.of(recipe).chosen
        recipe, provenance = run_settings.of_new_run(self._store, recipe, sha256, profile, clone_of)
        # An evaluation gets its model's earlier results, and raises Conflict if it would reveal a site's.
        recipe = evaluations.with_history(self._store, recipe)
        recipe, why_new_seed = self._with_usable_seed(recipe, is_chosen=has_chosen_seed, creates_model=not sha256)

        is_script = provenance.profile.kind is InputKind.SCRIPT
        is_offer = self._store.offers.find(recipe.task_sha256) is not None
        original = self._store.runs.view(clone_of) if clone_of else None
        values = values or ValuesRequest()
        if original and not sha256 and not values.given:
            values = values.model_copy(update={"given": self._values_of_sample(original, recipe, renews=values.renew)})
        progress = Progress(request=values, compares=is_script or is_offer)
        require_public_sample(progress.request.given, recipe.dp)
        if sha256 and progress.request.is_needed:  # these weights become version 0 once they have their values
            model_registry.require_not_withheld(self._store, sha256)
            self._blobs.keep(sha256)
            progress = progress.with_changes(model=sha256)
            sha256 = None

        start = self._prepare(recipe, sha256)
        layout = read_layout(self._blobs.path(start.sha256)) if start.sha256 else None
        shared_values = layout.shared if layout else ""
        provenance = (
            Resolved(recipe, provenance).with_warnings(*warnings_about_budget(shared_values, recipe.dp)).provenance
        )

        refuse_endless_run(self._store, start)
        has_weights = bool(progress.model or (sha256 and start.sha256))
        if has_weights and run_settings.asks_sites(Resolved(recipe, provenance), self._store.clients.all(), original):
            progress = progress.with_changes(model=progress.model or sha256).with_terms(has_weights=True)
            if shared_values:
                progress = progress.with_changes(stage=Stage.FINAL, keeps_values=True).with_terms(values=shared_values)
        elif start.sha256 and recipe.awaits_count:
            progress = Progress(stage=Stage.FINAL).with_terms(values=shared_values, has_model=True)
        return _NewRun(start, provenance, progress, why_new_seed)

    def _values_of_sample(self, original: RunView, clone: Recipe, *, renews: bool) -> str:
        """Return the shared values that a run's starter has given, for a clone with the same code. Sites can't."""
        if not has_code_of(original, clone, sites_with_task(clone, self._store.clients.all())):
            return ""
        progress = self._store.preparations.of(original.id)
        if progress.request.given or renews or not original.model_is_from_code:
            return progress.request.given
        versions = [version for version in self._store.runs.versions(original.id, n=0) if not version.deleted]
        return read_layout(self._blobs.path(versions[0].sha256)).shared if versions else ""

    def _with_usable_seed(self, recipe: Recipe, *, is_chosen: bool, creates_model: bool) -> tuple[Recipe, str]:
        """Return the recipe, with a new seed if its own would repeat a masked run, and any reason to show for that.

        A seed that the user has chosen stays, unless either run has late updates. Who is late is left to chance, and
        sites only accept the same sums again: the run would wait for slow sites, or for late updates that nobody has.
        """
        repeated = self._store.runs.repeated_recipes(recipe)
        if not is_chosen:
            is_used = bool(repeated)
            if creates_model and recipe.secure.on:  # other settings would still give the same first model
                is_used = self._store.runs.has_masked_run(recipe.task, recipe.seed)
            if is_used:
                return recipe.model_copy(update={"seed": new_seed()}), ""

        if any(recipe.cohort.max_late or earlier.cohort.max_late for earlier in repeated):
            seed = new_seed()
            return recipe.model_copy(update={"seed": seed}), Why.NEW_SEED(seed=seed)
        return recipe, ""

    def _initialize_algorithm(self, recipe: Recipe, sha256: str) -> Start:
        """Return the initial state of the recipe's custom algorithm. Raises OperatorError if the algorithm fails."""
        return self.begin_algorithm(recipe, sha256, self._store.clients.active(), self._blobs, self.algorithms)
