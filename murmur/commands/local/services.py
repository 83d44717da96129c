"""The coordinator and the agents of `demo` and `up`. They are forked after this module's imports, and share them."""

import logging
import sys
from pathlib import Path

from murmur.clients.agent import agent
from murmur.commands.output import print_json
from murmur.coordinator.settings import Settings
from murmur.protocol.system.forks import importing_for_forks
from murmur.protocol.system.logs import start_service_log


def run_coordinator(data: Path, port: int) -> None:
    """Serve with plain HTTP until SIGTERM, and print the address as a line of JSON once the port is open."""
    with importing_for_forks():  # only the coordinator needs these
        from murmur.coordinator.serve import Address, serve
        from murmur.study.browser import BrowserStudies

    def print_address(address: Address) -> None:
        print_json({"url": address.url, "login": address.login})

    start_service_log(logging.INFO)
    logging.getLogger("alembic").setLevel(logging.WARNING)
    serve(Settings.read(data=data, port=port, insecure_http=True), started=print_address, studies=BrowserStudies)


def run_agent(folder: Path, fork_server: int) -> int:
    """Run a site's agent until SIGTERM, with the file descriptor of the sites' fork server. Return its exit code."""
    sys.path.append(str(Path.cwd()))  # a task that is named as module:Name may be there
    return agent.main(["--dir", str(folder), "--fork-server", str(fork_server)])
