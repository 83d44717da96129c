"""`python warm_process.py DESCRIPTOR` imports the coordinator and the agent once, and forks a command for each request.

A request is a JSON message on that socket, with these file descriptors: a status socket, a log, and perhaps a fork
server. Each command has a parent of its own, which sends its process id and later its exit code to the status socket,
and kills it if the test closes that socket first. `forked.py` is the other side.

Like a coordinator and an agent, this process imports no torch.
"""

import gc
import json
import os
import runpy
import signal
import socket
import sys
import threading
from contextlib import suppress
from importlib import import_module
from typing import Any, NoReturn

from murmur.engine.machine.fork_server import ForkServer, use_fork_server
from murmur.protocol.system.forks import set_environment

PRELOADED = (
    "murmur.cli",
    "murmur.commands.client.group",
    "murmur.commands.coordinator.group",
    "murmur.coordinator.serve",
    "murmur.study.browser",
    "murmur.clients.agent.agent",
)
MAX_REQUEST_BYTES = 1 << 17


def main() -> None:
    gc.disable()
    for module in PRELOADED:
        import_module(module)
    gc.freeze()
    gc.enable()

    request, (status, log, *fork_server) = fork_for_each_request(int(sys.argv[1]))
    if pid := os.fork():
        supervise(pid, socket.socket(fileno=status))

    os.close(status)
    if fork_server:
        use_fork_server(ForkServer.inherited(fork_server[0]))
    run_command(request, log)


def fork_for_each_request(descriptor: int) -> tuple[dict[str, Any], list[int]]:
    """Return a request and its file descriptors, each time in a new process. The first process ends with the tests."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # so that ended children need no wait
    with socket.socket(fileno=descriptor) as requests:
        while True:
            message, descriptors, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, 3)
            if not message:
                os._exit(0)
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return json.loads(message), descriptors
            for received in descriptors:
                os.close(received)


def supervise(pid: int, status: socket.socket) -> NoReturn:
    def kill_when_abandoned() -> None:
        with suppress(OSError):
            status.recv(1)
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)

    os.setpgid(pid, pid)
    threading.Thread(target=kill_when_abandoned, daemon=True).start()
    with suppress(OSError):
        status.send(b"%d" % pid)
    _, wait_status = os.waitpid(pid, 0)
    with suppress(OSError):
        status.send(b"%d" % os.waitstatus_to_exitcode(wait_status))
    os._exit(0)


def run_command(request: dict[str, Any], log: int) -> None:
    """Do what `python -m murmur` does. The process then ends in the usual way, with its exit handlers."""
    for stream in (sys.stdout, sys.stderr):
        os.dup2(log, stream.fileno())
    os.close(log)
    os.chdir(request["folder"])
    set_environment(request["environment"])
    sys.argv[1:] = request["arguments"]
    runpy.run_module("murmur", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
