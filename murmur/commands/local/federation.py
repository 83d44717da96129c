"""A coordinator and sites as processes on this machine, with plain HTTP on loopback, for `demo` and `up`."""

import json
import os
import re
import signal
import sys
import time
import webbrowser
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.client import Client, find_access
from murmur.engine.machine.fork_server import ForkServer, preload_here, use_fork_server
from murmur.engine.processes import RANK_MODULES
from murmur.protocol.errors import MurmurError, OperatorError
from murmur.protocol.system.children import Children
from murmur.protocol.system.forks import ForkedChild, importing_for_forks

if TYPE_CHECKING:
    from murmur.clients.settings import SitePolicy, TaskEntry
    from murmur.protocol.evaluation.baseline_values import BaselineValues
    from murmur.protocol.views import ClientView

_WARNING = re.compile(r"(\d{4}-\d\d-\d\d [\d:]{8}),\d+ WARNING (.+)")  # a line of a log
START_S = 120.0  # the longest wait for a process to start
LINK_LIFETIME_S = 86_400.0  # the processes run until they are stopped


@contextmanager
def local_federation(
    folder: Path, sites: Mapping[str, Path], *, script: Path | None = None, port: int = 0, threads: int = 1
) -> Generator[LocalFederation]:
    """Start a coordinator. It ends with the block, like the agents started there, also after an error or a signal.

    The coordinator and the agents are forked from this process. It then imports torch, and the training processes of
    all sites are forked from a copy of it. So call this before anything imports torch or starts a thread.

    Args:
        folder: The folder for the coordinator's data and for all logs.
        sites: The folder of each site, by name. Its agent waits for `start_agent`.
        script: The script that the sites will run, if any. Its large libraries are imported once for all of them.
        port: The coordinator's port; 0 for any free one.
        threads: The number of threads with which each site computes, unless OMP_NUM_THREADS is set.

    Raises:
        OperatorError: The coordinator exited, or did not start in time.
    """
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, signal.default_int_handler)  # like Ctrl-C
    os.environ.setdefault("OMP_NUM_THREADS", str(threads))

    with importing_for_forks():
        from murmur.commands.local.services import run_agent, run_coordinator

        import_module("murmur.coordinator.store")  # for the coordinator, and for `LocalFederation.link`

    with Children(folder / "logs") as children:
        coordinator = ForkedChild(partial(run_coordinator, folder / "coordinator", port))
        children.add(coordinator)
        with children.open_log("coordinator") as log:
            coordinator.start(log)

        agents = {name: ForkedChild(partial(run_agent, site_folder)) for name, site_folder in sites.items()}
        for agent in agents.values():
            children.add(agent)

        with closing(_start_fork_server(script)) as fork_server:
            _wait_for_coordinator(coordinator, folder / "logs" / "coordinator.log")
            with Client(find_access(folder / "coordinator")) as client:
                yield LocalFederation(folder, children, agents, fork_server, client)


class LocalFederation:
    """A running coordinator, and the agents of its sites.

    Attributes:
        client: An admin's connection to the coordinator.
        data: The coordinator's data folder.
        logs: The folder with a log file for each process.
    """

    def __init__(
        self,
        folder: Path,
        children: Children,
        agents: Mapping[str, ForkedChild],
        fork_server: ForkServer,
        client: Client,
    ) -> None:
        self.client = client
        self.data = folder / "coordinator"
        self.logs = folder / "logs"
        self._children = children
        self._fork_server = fork_server
        self._agents = agents
        self._started_at = datetime.now(UTC)

    def start_agent(self, name: str) -> None:
        """Start the agent of a site that is enrolled."""
        with self._children.open_log(name) as log:
            self._agents[name].start(log, self._fork_server.fileno())

    def warnings_of(self, name: str) -> list[str]:
        """Return the warnings in a site's log since this federation has started, each once."""
        since = self._started_at.astimezone().strftime("%Y-%m-%d %H:%M:%S")
        entries = _WARNING.findall((self.logs / f"{name}.log").read_text(errors="replace"))
        return [*dict.fromkeys(message for time, message in entries if time >= since)]

    def wait_for_sites(self, *, with_studies: bool = False) -> None:
        """Wait until the agents are online. With `with_studies`, also until they have checked their tables."""

        def is_ready(site: ClientView) -> bool:
            # A site of an earlier start may still count as online.
            has_called = site.seen_at is not None and site.seen_at >= self._started_at
            return site.online and has_called and (bool(site.info.get("studies")) or not with_studies)

        def all_ready() -> bool:
            self.require_alive()
            return all(is_ready(site) for site in self.client.clients() if site.id in self._agents)

        _wait_until(all_ready, "the sites did not come online")

    def call(self, function: Callable[[], Any]) -> Any:
        """Run a function in a new process like a site's training process, and return its result, which must be JSON.

        Raises:
            OperatorError: The function has failed. After an unexpected error, the process has printed its traceback.
        """
        with closing(self._fork_server.fork(partial(_send_result, function))) as process:
            try:
                answer = json.loads(process.link.recv_bytes())
            except EOFError:
                raise OperatorError(f"the task's process ended with code {process.wait()}") from None
        if "error" in answer:
            raise OperatorError(answer["error"])
        return answer["result"]

    def link(self, page: str = "") -> str:
        """Return a link that signs in to the dashboard once, and opens this page."""
        from murmur.commands.coordinator.accounts import sign_in_link

        return sign_in_link(self.data, to=page, lifetime_s=LINK_LIFETIME_S)

    def add_baselines(self, run_id: str, values: BaselineValues) -> None:
        """Store a run's comparison with training alone, for its page. It goes to the database: no route accepts one."""
        from murmur.coordinator.settings import Settings
        from murmur.coordinator.store import Store

        settings = Settings.read(data=self.data)
        with closing(Store(settings.database_url, clock=time.time)) as store:
            store.baselines.add(run_id, values)

    def require_alive(self) -> None:
        """Raise OperatorError if the coordinator or an agent has ended."""
        if exit_codes := self._children.exit_codes():
            raise OperatorError(f"a process ended with code {exit_codes[0]}; see {self.logs}")

    def serve_until_interrupted(self) -> None:
        """Wait for Ctrl-C, which is the normal end. Raise OperatorError if a process ends before."""
        with suppress(KeyboardInterrupt):
            while True:
                self.require_alive()
                time.sleep(0.5)


def admit(
    client: Client, folder: Path, *, name: str, tasks: Mapping[str, TaskEntry], policy: SitePolicy, processes: int
) -> None:
    """Invite and enroll a site, compare its key's fingerprint with the one that the coordinator has, and approve it.

    Args:
        client: An admin's connection to the coordinator.
        folder: The folder for the site's key and settings.
        name: The site's name.
        tasks: The tasks that it offers, by name.
        policy: Its local policy.
        processes: Its number of training processes.
    """
    from murmur.clients.agent.enrolment import enrol

    join = client.invite(name).join
    enrolled = enrol(join, folder, name=name, tasks=tasks, processes=processes, policy=policy)

    received_fingerprints = {view.id: view.fingerprint for view in client.clients()}
    if received_fingerprints[name] != enrolled.fingerprint:
        raise OperatorError(f"{name}'s key differs from the one that the coordinator received")
    client.approve(name)


def open_in_browser(link: str) -> None:
    """Open a page if a person is at a desktop. Elsewhere, a text browser could take over the terminal."""
    has_desktop = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if has_desktop and sys.stdout.isatty():
        webbrowser.open(link)


def _start_fork_server(script: Path | None) -> ForkServer:
    """Import torch, and fork the server from which the sites' ranks and scripts are forked."""
    preload_here(RANK_MODULES)
    if script is not None:
        from murmur.engine.script.preloading import preload_for_sites
        from murmur.engine.script.source import read_script

        preload_for_sites(read_script(script).large_imports)

    fork_server = ForkServer.fork_from_this_process()
    use_fork_server(fork_server)
    return fork_server


def _send_result(function: Callable[[], Any], link: Connection) -> None:
    try:
        answer = {"result": function()}
    except MurmurError as error:
        answer = {"error": error.detail}
    link.send_bytes(json.dumps(answer).encode())


def _wait_for_coordinator(process: ForkedChild, log: Path) -> None:
    """Wait until the coordinator has printed its address, as a line of JSON."""

    def has_started() -> bool:
        lines = log.read_text().splitlines()
        if process.poll() is not None:
            raise OperatorError(f"the coordinator did not start: {' '.join(lines[-1:])} (see {log})")
        return any(line.startswith("{") for line in lines)

    _wait_until(has_started, "the coordinator did not start")


def _wait_until(is_done: Callable[[], bool], failure: str) -> None:
    deadline = time.monotonic() + START_S
    while not is_done():
        if time.monotonic() > deadline:
            raise OperatorError(f"{failure} within {START_S:.0f} s")
        time.sleep(0.1)
