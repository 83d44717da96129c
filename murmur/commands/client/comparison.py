"""Whether joining paid off for one site: the federated model against one trained alone, on the site's test data."""

import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from murmur.aggregation.algorithm.installed import installed, load
from murmur.aggregation.control_variates import first_version
from murmur.clients.agent.code_copy import with_files
from murmur.clients.agent.model_code import Setup, setup_for
from murmur.clients.offers.kept_code import SiteCode
from murmur.clients.settings import Settings
from murmur.clients.site.comparisons import keep_comparison
from murmur.clients.site.prepared_data import cache_option_for_command
from murmur.clients.site.record import FILE, Record
from murmur.engine.inspect.profile import recipe_at_site
from murmur.engine.model.files import initial_model
from murmur.engine.model.initial_weights import as_model_file
from murmur.engine.model.tensor_roles import local_of
from murmur.engine.task.kind import input_kind_of
from murmur.engine.task.local_state import LocalState
from murmur.engine.task.task import Task, load_task
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, TUNED, SiteComparison
from murmur.protocol.evaluation.question import Training
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.methods import METHODS
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.inputs import Feature
from murmur.protocol.system.files import file_sha256
from murmur.protocol.tensors import read_layout
from murmur.simulation.baselines import Weights, predictions, refuse_personal_weights, train_alone, undisturbed


def compare_at_site(
    settings: Settings,
    model: Path,
    name: str,
    *,
    recipe: Recipe | None = None,
    init: Path | None = None,
    fine_tune: int = 1,
    save: Path | None = None,
    on_step: Callable[[str], object] = lambda _: None,
) -> SiteComparison:
    """Compare a federated model with one trained at this site alone, and with a copy that is fine-tuned here.

    All three are measured on the site's test data. The comparison is stored for the site's page. Nothing is sent.

    Args:
        settings: The site's settings.
        model: The federated model's file.
        name: What to call that model.
        recipe: The recipe of its run; by default, it is rebuilt from the site's record of assignments.
        init: The run's first model, if that was not the one that the task creates.
        fine_tune: The number of rounds of fine-tuning.
        save: The file for the fine-tuned model. Its local parts, if any, go next to it as `.own.safetensors`.
        on_step: Called with a description of each training before it starts.

    Raises:
        OperatorError: The models can't be compared, or `save` is not a file in an existing folder.
    """
    sha256 = file_sha256(model)
    first_training, model_assignment = _find_assignments(settings, sha256)
    if first_training and model_assignment:
        values = first_training.model_dump(include={"task", "task_options", "args", "seed", "train"})
        trained_rounds = model_assignment.round - 1  # a round starts from the model of the previous one
        epochs = model_assignment.run_timetable.epochs_in(trained_rounds)
        recipe = recipe or parse_recipe(values | {"name": first_training.task, "rounds": epochs})

    if recipe is None:
        raise OperatorError(f"this site's record does not show how {name} was trained: give its recipe with --recipe")
    if recipe.task not in settings.tasks or not recipe.rounds:
        raise OperatorError(f"the recipe needs at least one round of a task of this site: {', '.join(settings.tasks)}")
    if save and (save.is_dir() or not save.parent.is_dir()):
        raise OperatorError(f"can't save the fine-tuned model as {save}: name a file in an existing folder")
    if model_assignment and model_assignment.custom:
        # Refuse an algorithm with which each site predicts with other weights than those of the run's model.
        algorithm_file = installed(settings.algorithms)[model_assignment.custom.name]
        refuse_personal_weights(load(algorithm_file, model_assignment.custom))

    site = settings.name
    with TemporaryDirectory(prefix="murmur-") as folder, ExitStack() as stack:
        workdir = Path(folder)
        task = _task_of_model(settings, recipe, model_assignment, workdir / "code")
        input_kind_of(task).require(Feature.BASELINES)
        task = stack.enter_context(undisturbed(task))
        recipe = recipe_at_site(recipe, task)

        # Tensors that the task keeps at the site are not in the model's file, but in the site's local state.
        local_parts = None
        if model_assignment and local_of(task):
            local_parts = LocalState(settings.workdir / "own").before(model_assignment.run, model_assignment.round)
        if local_of(task) and local_parts is None:
            raise OperatorError(f"this site no longer has its local parts of {name}: compare the run's last version")

        try:
            read_layout(model)
        except BadUpdate:  # the file is from another program, so convert it
            model = as_model_file(model, workdir / FEDERATED, task)
        (federated_predictions,) = predictions(task, recipe, [Weights(model, local_parts)], site)

        on_step("training alone")
        alone = train_alone(task, site, recipe, workdir / ALONE, init)
        on_step("fine-tuning")
        tuning_recipe = recipe.model_copy(update={"rounds": fine_tune})
        tuned = train_alone(task, site, tuning_recipe, workdir / TUNED, model, local_parts)
        alone_predictions, tuned_predictions = predictions(task, recipe, [alone, tuned], site)

        # Rebuild the version 0 that the task creates. Its hash shows whether the run also started from it.
        start_file = workdir / "start"
        method = first_training.method if first_training else METHODS["plain"]
        start_layout = initial_model(task, recipe.seed, start_file)
        # Rewrite the file in place as a run stores it: for SCAFFOLD, with control variates of zero.
        first_version(start_file, start_layout, method, start_file)

        comparison = SiteComparison.of(
            {ALONE: alone_predictions, FEDERATED: federated_predictions, TUNED: tuned_predictions},
            task=recipe.task,
            model=name,
            sha256=sha256,
            created_at=datetime.now(UTC),
            rounds=recipe.rounds,
            fine_tune=fine_tune,
            # Whether the run may have begun from other weights than the training alone did.
            other_start=not init and not (first_training and _began_with_task(settings, first_training, start_file)),
        )
        keep_comparison(settings, comparison)

        if save:
            shutil.copyfile(tuned.model, save)
        if save and local_parts and tuned.own:
            shutil.copyfile(tuned.own, save.with_suffix(".own.safetensors"))
    return comparison


def _began_with_task(settings: Settings, first_training: Assignment, own_start: Path) -> bool:
    """Return whether a run began with this model, or with another that the task's own code has built at a site."""
    with closing(Record(settings.directory / FILE)) as record:
        requests = [entry.about for entry in record.assignments(first_training.run)]
    preparations = [request.preparation for request in requests if request.kind is Kind.CREATE]
    was_given = any(preparation and preparation.has_weights for preparation in preparations)
    was_built = not was_given and any(not (preparation and preparation.has_model) for preparation in preparations)
    return was_built or first_training.model == file_sha256(own_start)


def _task_of_model(settings: Settings, recipe: Recipe, assignment: Assignment | None, copy: Path) -> Task:
    """Load the task with the code and the options that have trained the model, which came with this assignment."""
    entry = settings.tasks[recipe.task]
    if assignment and recipe.task not in settings.open_tasks:
        training = Training(run=assignment.run, version=assignment.round - 1)
        with closing(Record(settings.directory / FILE)) as record:
            site = SiteCode(settings, record)
            setup = setup_for(training, recipe.task, Setup(entry), site)
            if setup.offer:
                raise OperatorError("offered code only runs in the agent: an admin can use `murmur model evaluate`")
            entry = with_files(setup, recipe.task, site, copy)
    options = entry.options | cache_option_for_command(settings, recipe.task)
    return load_task(entry.reference, options, recipe.code_options)


def _find_assignments(settings: Settings, sha256: str) -> tuple[Assignment | None, Assignment | None]:
    """Look up the run that made this model in the site's record.

    Returns:
        The site's first training in that run, and the earliest assignment after round 1 that came with the model.
        Both are None if the site did not receive the model in a run in which it trained.
    """
    with closing(Record(settings.directory / FILE)) as record:
        assignments = [entry.about for entry in record.assignments()]  # oldest first

    first_trainings: dict[str, Assignment] = {}
    for assignment in assignments:
        if assignment.kind is Kind.TRAIN:
            first_trainings.setdefault(assignment.run, assignment)

    for assignment in assignments:
        if assignment.model == sha256 and assignment.round > 1 and assignment.run in first_trainings:
            return first_trainings[assignment.run], assignment
    return None, None
