"""A task: an organization's model, data and loss; and how it is found by name."""

import hashlib
import importlib
import importlib.util
import inspect
import multiprocessing
import shlex
import sys
import traceback
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial, reduce
from importlib.metadata import entry_points
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, cast

from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import STUDY
from murmur.protocol.system.callables import signature_of
from murmur.protocol.task_references import (
    ARGS_OPTION,
    BUILT_IN,
    CACHE_OPTION,
    FLOWER,
    GROUP,
    OFFERS,
    PARTITION_OPTION,
    SHARE_OPTION,
    names_code,
    names_script,
    split_reference,
)

from .check_result import Activity

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from murmur.protocol.recipe import Recipe


PREFIX = "murmur_task_"  # prefix for the module names of tasks' files


class Task(Protocol):
    """A site's model, data and loss. All sites of a run have the same model, and their data never leaves.

    Besides `model` and `data`, a task needs one of `criterion` (the mean of a batch), `loss` (its sum) and `train`
    (a custom loop). docs/reference/tasks.md lists all members and their rules.
    """

    def model(self) -> "nn.Module":
        """Return a new module on the CPU. Its initial weights only matter at the start of a run."""
        ...

    def data(self, split: str) -> "Dataset[Any] | Mapping[str, Dataset[Any]] | None":
        """Return a data set of (input, target) for "train" and for "test"; None if the site has no test data.

        It is a map-style data set, a dict of several by name, or a stream: see docs/data.md.
        """
        ...

    if not TYPE_CHECKING:  # optional, because a task may have a criterion

        def loss(self, output: Any, target: Any) -> "Tensor":
            """The sum over the batch."""
            ...


_on_progress: ContextVar[Callable[[], None] | None] = ContextVar("on_progress", default=None)
_on_activity: ContextVar[Callable[[Activity], None] | None] = ContextVar("on_activity", default=None)


def report_progress(doing: str = "", done: int = 0, total: int = 0) -> None:
    """Show how far a slow `data()` is. Call it often; it costs little.

    The arguments become a progress bar in `murmur client check`, and stay at the site. Code that only waits, as for a
    long database query, must call it to keep its site in the round.
    """
    if report := _on_progress.get():
        report()
    if show := _on_activity.get():
        show(Activity(doing, done, total))


def show_activity(show: Callable[[Activity], None]) -> None:
    """Pass the arguments of all later calls of `report_progress` in this thread to a function."""
    _on_activity.set(show)


@contextmanager
def reporting_progress(report: Callable[[], None] | None) -> Generator[None]:
    """Make `report_progress` call this function inside the block."""
    token = _on_progress.set(report)
    try:
        yield
    finally:
        _on_progress.reset(token)


def built_in(recipe: Recipe) -> str:
    """Return the recipe's task if it has the name of a built-in one and a [model] table; otherwise ""."""
    return recipe.task if recipe.task in BUILT_IN and recipe.task_options else ""


def refuse_contract() -> NoReturn:
    """Raise the error for a Flower app with a data contract."""
    raise OperatorError(
        "a Flower app can't have a data contract, because it loads its data itself: check the data in the app and "
        "raise an exception, or write a Task with data() and train(context)"
    )


def is_task(value: object) -> bool:
    """Return whether this is a task of any kind, and not a class."""
    return not isinstance(value, type) and not _missing_members(value)


def _missing_members(value: object) -> list[str]:
    """Return the names of the members that an object lacks to be a task."""
    if callable(getattr(value, "work", None)):
        return []
    if callable(getattr(value, "data", None)) and not hasattr(value, "model"):
        return []  # for algorithms that compute only from data
    missing = [name for name in ("model", "data") if not callable(getattr(value, name, None))]
    has_objective = any(optional(cast(Task, value), name) for name in ("criterion", "loss", "train"))
    return missing if has_objective else [*missing, "criterion"]


def load_task(reference: str, options: Mapping[str, Any], shared: Mapping[str, Any] | None = None) -> Task:
    """Create the task that a reference names.

    A file is imported under a private name. It can import modules of its folder while it is loaded and inside
    `task_imports`; the folder does not stay on sys.path.

    Args:
        reference: "package.module:Name", "path/to/file.py:Name", a script's file, a built-in task or an entry point
            in murmur.tasks; "flower:" and a Flower ClientApp, see `engine.flower`; or "study:path/to/map.toml" for a
            site's table.
        options: The arguments for the task's class or function, and perhaps `SHARE_OPTION` and `CACHE_OPTION`.
        shared: A recipe's `code_options`, which override `options`. A task must list them in `shared_options`.

    Raises:
        OperatorError: The task can't be found or created. The message says what to change.
    """
    if SHARE_OPTION in options:
        create_share = find("murmur.engine.task_share:create_share")  # it needs the engine, which needs this module
        own_options = {name: value for name, value in options.items() if name not in (SHARE_OPTION, PARTITION_OPTION)}
        create = partial(load_task, reference, own_options, shared)
        return create_share(create, str(options[SHARE_OPTION]), options.get(PARTITION_OPTION, ""))

    target = find(reference)
    check_shared(target, shared or {})
    options = {**options, **(shared or {})}
    cache_folder = options.pop(CACHE_OPTION, "")
    if reference.startswith(FLOWER) and "contract" in options:
        refuse_contract()

    reference = reference.removeprefix(FLOWER)
    if not callable(target):
        raise OperatorError(
            f"{reference!r} is a {type(target).__name__}: name a class or a function that makes the task"
        )
    _check_options(target, options, reference)

    with _importing_from(_folder_of(reference)):
        try:
            task = target(**options)
        except OperatorError:
            raise
        except Exception as error:
            problem = f"making the task {reference!r} failed: {_describe_error(error)}"
            raise OperatorError(problem, summary="making the task failed") from error

    if missing := _missing_members(task):
        raise OperatorError(f"{reference!r} gave a {type(task).__name__} without {', '.join(missing)}: see murmur.Task")
    if cache_folder:
        _offer_cache_folder(cast(Task, task), Path(cache_folder))
    return cast(Task, task)


def _offer_cache_folder(task: Task, folder: Path) -> None:
    """Give a task that wants one its folder, unless this is another machine that lacks the site's working folder."""
    use_folder = optional(task, "use_cache_folder")
    if use_folder and folder.parents[1].is_dir():
        use_folder(folder)


def _check_options(target: Callable[..., Any], options: Mapping[str, Any], reference: str) -> None:
    """Raise OperatorError unless the options fit the signature of the class or function that makes the task."""
    try:
        signature_of(target).bind(**options)
    except TypeError as error:
        accepted = ", ".join(signature_of(target).parameters) or "none"
        raise OperatorError(
            f"the options of {reference!r} do not fit: {error}. It takes: {accepted}",
            summary="the task's options do not fit its class",
        ) from None
    except ValueError:
        pass  # a callable without a signature, for example written in C: calling it will show errors


def check_shared(task: object, shared: Mapping[str, Any]) -> None:
    """Raise OperatorError unless a task or its class lets recipes set these options."""
    is_script = getattr(getattr(task, "func", task), "runs_script", False) is True  # `find` gives a partial
    declared = getattr(task, "shared_options", ())
    shareable = {declared} if isinstance(declared, str) else {*declared}  # a string is a tuple without its comma
    if ARGS_OPTION in shared and not is_script:
        raise OperatorError("the recipe has args, which only a script takes: set train.* instead").without_data()

    unknown = sorted(shared.keys() - shareable - {ARGS_OPTION})
    if unknown and is_script:
        raise OperatorError(f"a script has no task_options: set args.{unknown[0]} instead").without_data()
    if unknown:
        raise OperatorError(
            f"the recipe sets task_options.{unknown[0]}, which the task does not share: name it in `shared_options` of "
            "the task's class, or remove it from the recipe"
        ).without_data()


def find(reference: str) -> Any:
    """Import and return the object that a reference names, usually a class or function, without calling it.

    The reference is "package.module:Name", "path/to/file.py:Name", or the name of an installed task. For a script, a
    study or a Flower app, the result is Murmur's task class for it, with the file or the app as its first argument.

    Raises:
        OperatorError: The reference can't be resolved. The message says what to change.
    """
    if reference.startswith(OFFERS):
        raise OperatorError(
            "this task runs offered code, which is only loaded in its sandbox: use `murmur client check`"
        ).without_data()
    if reference.startswith(STUDY):
        return partial(find("murmur.studies.site:StudySite"), reference.removeprefix(STUDY))
    if reference.startswith(FLOWER):
        return partial(find("murmur.engine.flower.task:FlowerTask"), reference.removeprefix(FLOWER))

    if reference.endswith(".ipynb"):
        command = shlex.join(["jupyter", "nbconvert", "--to", "script", reference])
        raise OperatorError(
            f"{reference} is a notebook: convert it with `{command}`, and remove lines with get_ipython"
        )
    if not names_code(reference):
        return _load_entry_point(reference)
    source, name = split_reference(reference)
    if names_script(reference):
        return partial(find("murmur.engine.script.task:Script"), source)
    if not source or not name:
        raise OperatorError(f"{reference!r} is not a task: write package.module:Name or path/to/file.py:Name")

    module = _import_file(Path(source).expanduser()) if source.endswith(".py") else _import_module(source)
    try:
        return reduce(getattr, name.split("."), module)
    except AttributeError:
        defined_here = [
            member_name
            for member_name, value in vars(module).items()
            if getattr(value, "__module__", None) == module.__name__ and not member_name.startswith("_")
        ]
        offered = ", ".join(defined_here) or "nothing"
        raise OperatorError(f"there is no {name!r} in {source}; it has: {offered}") from None


def _load_entry_point(name: str) -> Any:
    """Load an installed task by name. An entry point takes precedence over a built-in task."""
    installed = {entry.name: entry for entry in entry_points(group=GROUP)}
    if name not in installed and name in BUILT_IN:
        return find(f"{GROUP}.{name}:{name.title()}")
    if name not in installed:
        known = ", ".join(sorted({*installed, *BUILT_IN}))
        raise OperatorError(
            f"no installed task is called {name!r} (installed: {known}); "
            "other tasks are named as package.module:Name or path/to/file.py:Name"
        )
    try:
        return installed[name].load()
    except Exception as error:
        raise OperatorError(f"the installed task {name!r} cannot be loaded: {_describe_error(error)}") from error


def _import_module(name: str) -> ModuleType:
    """Import a task's module; raise OperatorError that distinguishes a missing module from a missing dependency."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        is_itself_missing = error.name and (name == error.name or name.startswith(f"{error.name}."))
        if is_itself_missing:
            raise OperatorError(
                f"there is no module {error.name!r}: install it into this environment, or name its file, {name}.py:Name"
            ) from None
        raise OperatorError(
            f"importing {name!r} failed: it needs {error.name!r}, which is not installed",
            summary="the task needs a package that is not installed",
        ) from error
    except Exception as error:
        raise OperatorError(f"importing {name!r} failed: {_describe_error(error)}") from error


def _import_file(path: Path) -> ModuleType:
    """Run a task's file as a new module, and return that; raise OperatorError if it is missing or fails.

    The module's name is derived from the file's path, so that files of the same name do not collide.
    """
    file = path.resolve()
    if not file.is_file():
        hint = "" if path.is_absolute() else f" (looked in {Path.cwd()})"
        raise OperatorError(
            f"there is no file {path}{hint}", summary="the task's file is missing"
        ) from FileNotFoundError()

    name = PREFIX + hashlib.sha256(str(file).encode()).hexdigest()[:16]
    spec = importlib.util.spec_from_file_location(name, file)
    assert spec is not None and spec.loader is not None, "a .py file always has a loader"
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # before execution, because dataclasses and pickling need it
    with _importing_from(file.parent):
        try:
            spec.loader.exec_module(module)
        except Exception as error:
            del sys.modules[name]
            problem = f"importing {path} failed: {_describe_error(error)}"
            raise OperatorError(problem, summary="importing the task failed") from error
    return module


@contextmanager
def task_imports(task: Task) -> Generator[None]:
    """Let the task import modules next to its file inside the block, also in processes that it starts there."""
    module = type(task).__module__
    file = getattr(sys.modules.get(module), "__file__", None)
    # The task's class is defined in the task's file, or perhaps in a module next to it.
    folder = Path(file).parent if file and module.startswith(PREFIX) else _sibling_modules.get(module)
    with _importing_from(folder), _fork_by_default():
        yield


@contextmanager
def _fork_by_default() -> Generator[None]:
    """Make `fork` the default start method for processes, if the system has it.

    Workers of a DataLoader need the classes of a task's file, which a new interpreter can't import by name. Since
    Python 3.14, another method is the default.
    """
    previous_method = multiprocessing.get_start_method(allow_none=True)
    if previous_method == "fork" or "fork" not in multiprocessing.get_all_start_methods():
        yield
        return

    multiprocessing.set_start_method("fork", force=True)
    try:
        yield
    finally:
        multiprocessing.set_start_method(previous_method, force=True)


def _folder_of(reference: str) -> Path | None:
    """Return the folder of the file that a reference names, or None if it names no file."""
    source, _ = split_reference(reference)
    return Path(source).expanduser().resolve().parent if source.endswith(".py") else None


_sibling_modules: dict[str, Path] = {}
"""The modules imported from next to a task's file, with that folder. Two tasks may each have a module `helpers`."""


def sibling_files(reference: str) -> set[Path]:
    """Return the files of the modules that a loaded task has imported from its own folder."""
    task_folder = _folder_of(reference)
    names = [name for name, folder in _sibling_modules.items() if folder == task_folder]
    files = (getattr(sys.modules.get(name), "__file__", None) for name in names)
    return {Path(file).resolve() for file in files if file}


@contextmanager
def _importing_from(folder: Path | None) -> Generator[None]:
    """Make the modules of a folder importable inside the block only. With None, do nothing.

    Modules imported from other tasks' folders are first removed from sys.modules, because their names may be the same.
    """
    if folder is None:
        yield
        return

    for name, other_folder in [*_sibling_modules.items()]:
        if other_folder != folder:
            sys.modules.pop(name, None)
            del _sibling_modules[name]

    modules_before = set(sys.modules)
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        new_modules = set(sys.modules) - modules_before
        _sibling_modules.update({name: folder for name in new_modules if _is_module_of(folder, name)})


def _is_module_of(folder: Path, name: str) -> bool:
    """Return whether a module is folder/name.py or in the package folder/name, which excludes a .venv there."""
    file = getattr(sys.modules[name], "__file__", None)
    if not file:
        return False
    top_level = folder / name.partition(".")[0]
    resolved = Path(file).resolve()
    return resolved == top_level.with_suffix(".py") or top_level in resolved.parents


def _describe_error(error: BaseException) -> str:
    """Return the error with the line that raised it, for users who do not see the traceback."""
    text = f"{type(error).__name__}: {error}".strip().rstrip(":")
    if frames := traceback.extract_tb(error.__traceback__):
        text += f" ({Path(frames[-1].filename).name}, line {frames[-1].lineno})"
    return text


def member(task: object, name: str) -> Any:
    """Return a task's attribute, or None. A `partial` of its class stays unbound, although Python 3.14 binds it."""
    may_bind = isinstance(getattr(type(task), name, None), partial)
    if may_bind:  # the static lookup is too slow to use for every simulated client
        unbound = inspect.getattr_static(task, name, None)
        if isinstance(unbound, partial):
            return unbound
    return getattr(task, name, None)


def optional(task: Task, name: str, parameter: str = "") -> Callable[..., Any] | None:
    """Return the task's method with this name, or None if it has none.

    Args:
        task: The task.
        name: The method's name.
        parameter: A parameter that the method must have, because a task may use the name for something else.
    """
    method = member(task, name)
    if not callable(method):
        return None
    if parameter and parameter not in signature_of(method).parameters:
        return None
    if name == "loss" and getattr(method, "__func__", None) is vars(Task)["loss"]:
        return None  # subclasses of Task inherit an empty one
    return method
