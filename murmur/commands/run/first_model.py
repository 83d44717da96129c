"""The first model of a run that a command starts."""

import re
import tempfile
from collections.abc import Callable, Generator, Sized
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from murmur.client import Client
from murmur.commands.output import USAGE, err, fail, plain, print_warning
from murmur.commands.run.sample import missing_input
from murmur.commands.run.shared_values import announce_values
from murmur.engine.model.initial_weights import as_model_file, shared_values_in
from murmur.engine.task.kind import is_script
from murmur.engine.task.task import Task, load_task, optional
from murmur.protocol.errors import OperatorError
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.recipe import Recipe, new_seed
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.shared_values import value_names, without_sums
from murmur.protocol.task_references import names_script
from murmur.protocol.tensors import copy_with_values

# How a script fails on a machine without its data, as an error's headline and argparse say it.
_MISSING_FILE = re.compile(r"FileNotFoundError: [^'`]*'(.+?)'")
_MISSING_TABLE = re.compile(r"FileNotFoundError: (\S+) not found")  # of NumPy
_MISSING_ARGUMENTS = re.compile(r"the following arguments are required: ([\w-]+(?:, [\w-]+)*)")


class FirstModel(NamedTuple):
    """What a run starts with.

    Attributes:
        file: The model's file, which may be temporary; None if a site creates the model.
        profile: The task's own settings; None if it was not loaded.
        script_examples: The number of a script's training examples on this machine.
        values: The request for the shared values that the sites must compute; None if the file has all.
    """

    file: Path | None
    profile: TaskProfile | None = None
    script_examples: int = 0
    values: ValuesRequest | None = None


@contextmanager
def first_model(task: str, options: dict[str, Any], recipe: Recipe, init: Path | None) -> Generator[Path]:
    """Yield the initial model's file: `init`, or a new model of the task with the recipe's seed."""
    with prepare_first_model(task, options, recipe, init, with_profile=False) as prepared:
        assert prepared.file
        yield prepared.file


@contextmanager
def prepare_first_model(
    task: str,
    options: dict[str, Any],
    recipe: Recipe,
    init: Path | None,
    *,
    with_profile: bool = True,
    share: Callable[[str], str] | None = None,
) -> Generator[FirstModel]:
    """Yield a run's initial model as a file, and the task's own settings.

    The command exits if there is neither a task nor `init`.

    Args:
        task: The task's reference; empty to use `init` without loading a task.
        options: The task's options.
        recipe: The user's recipe.
        init: A file with the first weights; None for a new model of the task, with the recipe's seed.
        with_profile: Whether the caller needs the task's settings, for which its data is read.
        share: Gets the values of `murmur.shared` from the data on this machine, and returns those that the run
            takes from there. If it lacks any, the sites compute these, and create the model unless there is `init`.
    """
    if not task and not init:
        fail("name the first model: --task file.py:Class, or --init model.safetensors", USAGE)

    if names := value_names(shared_values_in(init), is_pooled=False):
        print_warning(f"all sites and users get {', '.join(names)} from the sample that the first model was made with")

    if init is not None and not task:
        with tempfile.TemporaryDirectory() as folder:
            yield FirstModel(as_model_file(init, Path(folder) / "model.safetensors"))
        return

    from murmur.engine.model.files import initial_model
    from murmur.engine.model.layer_modes import log_mode_warnings

    with tempfile.TemporaryDirectory() as folder, _loaded(task, options, recipe) as loaded_task:
        path = Path(folder) / "model.safetensors"
        request = _use_values(loaded_task, init, share or _without_sites)
        if app_run := optional(loaded_task, "app_run"):  # its ServerApp then starts once, for the model and the profile
            app_run(Choices.of(recipe).decided.get("rounds"), recipe.seed)
        if init is None:
            initial_model(loaded_task, recipe.seed, path, look=lambda module: log_mode_warnings(loaded_task, module))
        else:
            as_model_file(init, path, loaded_task)
        file = _without_sample(path, init) if request else path

        # After the model, which must not depend on data that the task has read.
        profile = _profile(loaded_task, task, options, recipe) if with_profile else None
        if profile and request and init is None:  # the model of the sites' values may have other sizes
            profile = profile.model_copy(update={"use": None, "model_code": ""})
        examples = 0
        if is_script(loaded_task):
            for warning in loaded_task.warnings() if with_profile else ():
                print_warning(str(warning))
            examples = len(cast(Sized, loaded_task.data("train")))
            loaded_task.close()  # the caller may follow the run for hours
        yield FirstModel(file, profile, examples, request)


def _use_values(task: Task, init: Path | None, share: Callable[[str], str]) -> ValuesRequest | None:
    """Give the task the run's shared values. If the sites must compute any, it keeps its own; return the request."""
    from murmur.engine.shared.tasks import sharer_of

    sharer = sharer_of(task)
    if sharer is None:
        return None
    if trained_with := shared_values_in(init):
        sharer.use_values(trained_with)
        return None

    own_values = sharer.shared_values()
    given = share(own_values)
    return None if given == own_values else ValuesRequest(given=given, is_needed=True)


def _without_sample(model: Path, init: Path | None) -> Path | None:
    """Return the file of the weights from `init`, without the sample's values. New weights may follow from these."""
    if init is None:
        return None
    stripped = model.with_name("weights.safetensors")
    copy_with_values(model, stripped, "")
    return stripped


@contextmanager
def first_model_if_possible(
    code: str,
    options: dict[str, Any],
    recipe: Recipe,
    init: Path | None,
    *,
    share: Callable[[str], str],
    must_run: bool,
    with_profile: bool = True,
) -> Generator[FirstModel]:
    """Like `prepare_first_model`. If a script doesn't run here, leave it to the sites, unless it `must_run`."""
    if not must_run and names_script(code) and (missing := missing_input(code)):
        _announce_preparation_at_sites(code, f"lacks {missing}")
        code = ""

    prepare = partial(prepare_first_model, recipe=recipe, init=init, share=share, with_profile=with_profile)
    with ExitStack() as stack:
        first = None
        try:
            first = stack.enter_context(prepare(code, options)) if code else None
        except OperatorError as error:
            if must_run or not error.facts.get("before_loop"):
                raise
            explain_preparation_at_sites(code, error)

        if first is None and init:
            first = stack.enter_context(prepare("", {}))
        yield first or FirstModel(file=None)


def explain_preparation_at_sites(code: str, error: OperatorError) -> None:
    """Say why a script doesn't run here. Its error is of interest only if the cause is not the usual one."""
    matches = (pattern.search(error.detail) for pattern in (_MISSING_FILE, _MISSING_TABLE, _MISSING_ARGUMENTS))
    missing = next(filter(None, matches), None)
    _announce_preparation_at_sites(code, f"lacks {missing[1]}" if missing else "doesn't run")
    if not missing:
        err.print(f"[dim]{plain(error.detail)}[/]", soft_wrap=True)


def _announce_preparation_at_sites(code: str, cause: str) -> None:
    script = Path(code).name.partition(":")[0]
    err.print(plain(f"The sites will prepare the run, because {script} {cause} here."), soft_wrap=True)


def with_unused_seed(recipe: Recipe, client: Client) -> Recipe:
    """Return a recipe whose seed doesn't build the first model of an earlier masked run, unless the user set it."""
    if "seed" in Choices.of(recipe).chosen or not recipe.secure.on:
        return recipe
    earlier_runs = [run for run in client.runs(task=recipe.task) if not run.simulation]
    is_used = any(run.recipe.secure.on and run.recipe.seed == recipe.seed for run in earlier_runs)
    return recipe.model_copy(update={"seed": new_seed()}) if is_used else recipe


def load_profile(task: str, options: dict[str, Any], recipe: Recipe) -> TaskProfile:
    """Load a task, and return its own settings."""
    with _loaded(task, options, recipe) as loaded_task:
        return _profile(loaded_task, task, options, recipe)


@contextmanager
def initial_weights(init: Path | None, client: Client) -> Generator[Path | None]:
    """Yield the file that --init names, if any. What does not look like a path is a version, and is downloaded."""
    if init is None or init.exists() or init.suffix == ".safetensors" or len(init.parts) > 1:
        yield init
        return

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "version.safetensors"
        client.pull(client.version(str(init)).sha256, file)
        yield file


def _without_sites(own_values: str) -> str:
    if without_sums(own_values) != own_values:
        raise OperatorError("only the sites can compute this code's shared values: start it with `murmur run start`")
    return announce_values(own_values)


@contextmanager
def _loaded(reference: str, options: dict[str, Any], recipe: Recipe) -> Generator[Task]:
    task = load_task(reference, options, recipe.code_options)
    if is_script(task):
        task.rehearse()
    with closing(task) if is_script(task) else nullcontext():
        yield task


def _profile(task: Task, reference: str, options: dict[str, Any], recipe: Recipe) -> TaskProfile:
    from murmur.engine.inspect.profile import profile_of
    from murmur.engine.inspect.written_settings import for_all_sites

    choices = Choices.of(recipe)
    profile = profile_of(task, choices)
    may_have_metrics = profile.kind is InputKind.FLOWER or not profile.has_read_data
    if may_have_metrics and not profile.metrics and "metrics" not in choices.decided:
        err.print("The code measured nothing on this machine. For more than loss and accuracy, set `metrics`.")
    if profile.loop and not profile.metrics:
        err.print(f"The run can't show how good the shared model is: {profile.loop.how_to_measure}.")
    return for_all_sites(profile, reference, [*options.values(), *recipe.task_options.values()])
