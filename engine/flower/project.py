"""The parts of a Flower app other than its ClientApp: pyproject.toml and the ServerApp."""

import logging
import os
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_apps import UNKNOWN_STRATEGY, AppRun
from murmur.protocol.flower_messages import FlowerMessages
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from flwr.app import ArrayRecord

    from .server_app import Started

log = logging.getLogger(__name__)


def app_files(folder: Path) -> list[Path]:
    """Return the readable Python files in an app's folder and its package."""
    paths = [*folder.glob("*.py"), *folder.glob("*/*.py"), *folder.glob("src/*/*.py")]
    return [path for path in paths if os.access(path, os.R_OK)]


def read_project(app: str) -> tuple[str, str, dict[str, Any]]:
    """Read the pyproject.toml in an app's folder, and make the folder's modules importable.

    Args:
        app: The folder, or a reference to a ClientApp. A reference has no ServerApp and no run config.

    Returns:
        The reference to the ClientApp, the reference to the ServerApp (empty if there is none), and the run config.

    Raises:
        OperatorError: The file can't be read, or names no ClientApp.
    """
    if ":" in app:
        return app, "", {}

    folder = Path(app).expanduser()
    try:
        pyproject = toml.parse((folder / "pyproject.toml").read_bytes())
        app_table = pyproject["tool"]["flwr"]["app"]
        client_reference = app_table["components"]["clientapp"]
        server_reference = app_table["components"].get("serverapp", "")
    except OSError as error:
        raise OperatorError(
            f"{str(folder)!r} is neither package.module:app nor an app's folder: {error.strerror}"
        ) from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise OperatorError(f"the pyproject.toml of {str(folder)!r} names no ClientApp: {error!r}") from None

    import_path = str(folder.resolve())
    if import_path not in sys.path:
        sys.path.insert(0, import_path)  # permanently, because an app's functions may import more modules later
    return client_reference, server_reference, dict(toml.flat(app_table.get("config", {})))


class ServerAppProbe:
    """An app's ServerApp, which is run up to its first round when needed; shared by all nodes of an app."""

    def __init__(self, names: Sequence[str], run_config: Mapping[str, Any]) -> None:
        """Prepare to run the first of the references in `names` that is a ServerApp. Empty ones are skipped."""
        self.names = names
        self._run_config = run_config
        self._messages_by_rounds: dict[int, FlowerMessages] = {}
        self._described: dict[int, Started] = {}  # the latest start in `describe`, by torch's seed
        self.seed = 0  # the run's seed in that start

    @contextmanager
    def started(self, rounds: int | None = None) -> Generator[Started | None]:
        """Start the ServerApp anew, if the app has one. `rounds` replaces the number in its run_config.

        After the block, the ClientApp finds the app's global variables as they were before.

        Raises:
            OperatorError: The ServerApp can't be loaded, fails, or sends nothing.
        """
        from .app_globals import restoring_globals
        from .imports import load_server_app
        from .server_app import start_server_app
        from .settings import ROUNDS, RunConfig, default_values

        values = {**self._run_config, ROUNDS: rounds} if rounds else self._run_config
        for name in filter(None, self.names):
            with restoring_globals(name):
                if server := load_server_app(name):
                    with restoring_globals(name):  # now also of the modules that it has imported
                        yield start_server_app(server, RunConfig(values, set(), default_values()))
                    return
        yield None

    def start_for_model(self) -> Started | None:
        """Return a start's model. Don't repeat one that `describe` has made with the same seed: it may take long."""
        import torch

        if described := self._described.get(torch.initial_seed()):
            return described
        with self.started() as started:
            return started

    def describe(self, rounds: int | None, seed: int, first_arrays: Callable[[], ArrayRecord]) -> AppRun:
        """Return the ServerApp's run. If it can't start here, for example without its data, the result says so.

        Args:
            rounds: The number of rounds, if the user has chosen one.
            seed: The run's seed.
            first_arrays: A function that returns the first model, if the ServerApp has none of its own.
        """
        import torch

        from ..model.files import seeded_for_first_model
        from .app_run import describe_run
        from .schedule import read_schedule
        from .settings import ROUNDS, train_settings_of_app

        def start_again() -> Started | None:
            with seeded_for_first_model(seed), self.started(rounds) as again:
                return again

        with seeded_for_first_model(seed), ExitStack() as stack:
            torch_seed = torch.initial_seed()
            try:
                started = stack.enter_context(self.started(rounds))
            except OperatorError as error:
                log.warning(error.detail)
                started = None
            if started is None:
                self._messages_by_rounds[0] = FlowerMessages()
                return AppRun(train=train_settings_of_app(self._run_config), differences=(UNKNOWN_STRATEGY,))

            untouched_arrays = started.arrays and started.arrays.copy()
            self._described = {torch_seed: replace(started, arrays=untouched_arrays, driver=None)}
            schedule = read_schedule(started, rounds or started.rounds or 1)
            run = describe_run(started, schedule, first_arrays, start_again)

        self.seed = seed
        messages = schedule.messages()
        self._messages_by_rounds[0] = messages

        values: dict[str, Any] = {"train": train_settings_of_app(messages.first_config, self._run_config)}
        own_rounds = self._run_config.get(ROUNDS)
        if rounds and run.rounds == rounds and isinstance(own_rounds, int):  # the ServerApp has taken the user's
            values["rounds"] = own_rounds
        return run.model_copy(update=values)

    def messages(self, rounds: int) -> FlowerMessages:
        """Return what the ServerApp sends in this many rounds, or 0 for its own; nothing if it can't start here."""
        from numpy.random import MT19937

        from ..compute.randomness import using_numpy_generator
        from ..model.files import seeded_for_first_model
        from .schedule import read_schedule

        if rounds not in self._messages_by_rounds:
            messages = FlowerMessages()
            # A ServerApp that sets a seed must not change the job's numbers.
            with using_numpy_generator(MT19937()), seeded_for_first_model(seed=0):
                try:
                    with self.started(rounds) as started:
                        if started:
                            messages = read_schedule(started, rounds or started.rounds or 1).messages()
                except OperatorError as error:
                    log.warning(f"the settings that the app's ServerApp sends are not known: {error.detail}")
            self._messages_by_rounds[rounds] = messages
        return self._messages_by_rounds[rounds]
