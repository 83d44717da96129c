"""Fixtures for all tests."""

import gc
import logging
import os
import random
import shutil
import signal
import sys
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType

import hypothesis
import numpy as np
import pytest
from filelock import FileLock
from jinja2 import FileSystemBytecodeCache
from sqlalchemy import Engine

from . import durations, sets
from .bubblewrap import needs_bubblewrap
from .matrices import pytest_pycollect_makeitem  # noqa: F401
from .ordinary_user import can_leave_root, run_as_nobody
from .seed import SEED
from .sets import pytest_collection_modifyitems, pytest_ignore_collect, pytest_itemcollected  # noqa: F401

hypothesis.settings.register_profile(
    "repeatable", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("repeatable")


def pytest_addoption(parser: pytest.Parser) -> None:
    sets.pytest_addoption(parser)
    durations.add_options(parser)


def pytest_configure(config: pytest.Config) -> None:
    """Start the stopwatch, and prepare what the tests' processes inherit.

    A shell starts background jobs with SIGINT ignored, and tests that interrupt a process would wait forever.
    Temporary folders are in memory if there is enough, because a thousand tests wait for the disk otherwise.
    """
    config.pluginmanager.register(durations.Stopwatch(config))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    memory = Path("/dev/shm")
    if memory.is_dir() and shutil.disk_usage(memory).free > 8 << 30:
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(memory))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Import the tests without garbage collection, which takes a quarter of a worker's start."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.set_threshold(50_000, 20, 100)  # as in a coordinator
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test with a real sandbox as an ordinary user, like an agent."""
    if needs_bubblewrap.mark not in pyfuncitem.iter_markers() or not can_leave_root():
        return None
    run_as_nobody(pyfuncitem, pyfuncitem.funcargs["tmp_path"])
    return True


@pytest.fixture(autouse=True)
def seeded() -> None:
    """Give each test the same random numbers, whichever tests ran before it."""
    random.seed(SEED)
    np.random.seed(SEED)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(SEED)


@pytest.fixture(autouse=True)
def log_level_restored() -> Iterator[None]:
    """Keep a test that sets up logging, as commands do, from adding records to those of later tests."""
    logger = logging.getLogger()
    level = logger.level
    yield
    if logger.level != level:  # setting it visits every logger of the process
        logger.setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def migrated_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Create each new SQLite database as a copy of a migrated one, so that tests don't run the migrations."""
    from murmur.coordinator import store

    migrate, template = store.migrate, tmp_path_factory.mktemp("migrated") / "murmur.db"

    def copy(engine: Engine) -> None:
        file = Path(engine.url.database or "") if engine.dialect.name == "sqlite" else template
        if file != template and not file.exists():
            if not template.exists():
                store.Store(f"sqlite:///{template}", clock=lambda: 0.0).close()
            shutil.copyfile(template, file)
        migrate(engine)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "migrate", copy)
        yield


@pytest.fixture(scope="session", autouse=True)
def derived_once() -> Iterator[None]:
    """Share compiled SQL and the validators of routes between the tests' coordinators."""
    from . import caches

    with pytest.MonkeyPatch.context() as patch:
        caches.share_compiled_statements(patch)
        caches.share_route_parameters(patch)
        yield


@pytest.fixture(scope="session")
def common(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder that all workers of a run share."""
    folder = tmp_path_factory.getbasetemp()
    return folder.parent if "PYTEST_XDIST_WORKER" in os.environ else folder


@pytest.fixture(scope="session", autouse=True)
def kernels_compiled_once(common: Path) -> Iterator[None]:
    """Let one worker compile a kernel, which takes 12 CPU seconds, and the others load it from its cache."""
    from murmur.simulation.backends.batched import numba_available

    lock, pid, load = FileLock(common / "numba.lock"), os.getpid(), numba_available.import_module

    def load_in_turn(name: str, package: str) -> ModuleType:
        from numba.core.dispatcher import Dispatcher

        def compile_in_turn(self: Dispatcher, signature: object) -> object:
            if os.getpid() != pid:  # a lock can't be used after a fork
                return compile_(self, signature)
            with lock:
                return compile_(self, signature)

        compile_ = Dispatcher.compile
        patch.setattr(Dispatcher, "compile", compile_in_turn)
        return load(name, package)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(numba_available, "import_module", load_in_turn)
        yield


@pytest.fixture(scope="session", autouse=True)
def compiled_once(common: Path) -> Iterator[None]:
    """Compile templates once for all workers, which saves 0.2 s per page in each test's application."""
    from murmur.web.pages import rendering

    folder = common / "templates"
    folder.mkdir(exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            rendering, "_Templates", partial(rendering._Templates, bytecode_cache=FileSystemBytecodeCache(str(folder)))
        )
        yield


@pytest.fixture(autouse=True)
def _nothing_prepared() -> None:
    """Many tests have the same tiny base and images, whose features a process would compute only once."""
    if cache := sys.modules.get("murmur.tasks.prepared.cache"):
        cache._temporary_cache.cache_clear()
