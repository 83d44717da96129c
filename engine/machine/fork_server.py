"""A process that has imported torch once, and forks copies of itself on request.

Unlike multiprocessing's fork server, one of these can serve several processes, such as the agents of `murmur demo`.
They share one socket to it, and it ends when the last of them has closed that. Whoever starts it names the modules
that it imports besides torch. A process that needs others imports them itself.

A request is one byte with five file descriptors: the new process's link to the requester, its standard output, its
standard error, the socket to the server, and a status socket. The server writes the process id to the last one, and
later the exit code. If the requester ends first, the server kills a process that leads its own process group.
"""

import atexit
import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from importlib import import_module
from multiprocessing.connection import Connection, wait
from typing import NamedTuple, NoReturn

from murmur.protocol.system.forks import importing_for_forks, use_plain_streams

from ..task.error_text import traceback_text

_NUMBER = struct.Struct("q")  # a process id or an exit code, in a status socket
_DESCRIPTORS = 5  # in a request
_UNKNOWN_EXIT_CODE = 255  # of a process whose server has died
_ENVIRONMENT_DEFAULTS = {  # torch reads them when it is imported
    # Waiting threads would spin. With several agents on the same cores, steps were 2 to 15 times slower.
    "OMP_WAIT_POLICY": "PASSIVE",
    # A large tensor gets huge pages. In a virtual machine, a CNN spent a third of its time on the faults of small ones.
    "THP_MEM_ALLOC_ENABLE": "1",
}

_fork_server: ForkServer | None = None  # all trainers and scripts of this process share it
_fork_server_lock = threading.Lock()


def start_fork_server(modules: Sequence[str] = ()) -> ForkServer:
    """Return this process's fork server. If it has none, start one, which imports its modules in the background."""
    global _fork_server
    with _fork_server_lock:
        if _fork_server is None or _fork_server.fileno() < 0:
            _fork_server = ForkServer.start(modules)
            atexit.register(_fork_server.close)
        return _fork_server


def preload_here(modules: Sequence[str]) -> None:
    """Import torch and these modules in this process, as a fork server would."""
    os.environ.update(_ENVIRONMENT_DEFAULTS | os.environ)
    _preload(modules)


def use_fork_server(server: ForkServer) -> None:
    """Fork this process's ranks and scripts from a server that is already running."""
    global _fork_server
    _fork_server = server
    atexit.register(server.close)


def fork(function: Callable[[Connection], object], modules: Sequence[str], **output: int) -> ForkedProcess:
    """Do `ForkServer.fork` with this process's server. A server that has died is replaced."""
    global _fork_server
    server = start_fork_server(modules)
    try:
        return server.fork(function, **output)
    except ConnectionError:
        with _fork_server_lock:
            if _fork_server is server:  # another thread may have replaced it
                _fork_server = None
        return start_fork_server(modules).fork(function, **output)


class ForkServer:
    """A connection to a fork server. Any thread may use it."""

    def __init__(self, channel: socket.socket, process: subprocess.Popen[bytes] | None = None) -> None:
        self._channel = channel
        self._process = process  # only if this process has started the server as a new interpreter

    @classmethod
    def start(cls, modules: Sequence[str] = ()) -> ForkServer:
        """Start a server as a new interpreter, which imports torch in the background. Requests wait for that."""
        channel, server_end = socket.socketpair()
        with server_end:
            script = f"from {__name__} import serve; serve({server_end.fileno()}, {[*modules]})"
            # The server uses this process's import path, without the current folder.
            import_path = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "PYTHONSAFEPATH": "1"}
            process = subprocess.Popen(
                [sys.executable, "-c", script],
                stdin=subprocess.DEVNULL,
                env=_ENVIRONMENT_DEFAULTS | os.environ | import_path,
                pass_fds=[server_end.fileno()],
            )
        return cls(channel, process)

    @classmethod
    def fork_from_this_process(cls, prepare: Callable[[], None] = lambda: None) -> ForkServer:
        """Fork a server after `preload_here`, which saves an import if this process needs torch too.

        Call it before this process starts threads, computes with torch or loads a task. The server calls `prepare`
        before it answers requests.
        """

        def prepare_and_serve() -> None:
            channel.close()
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # as in `serve`, but `prepare` may take seconds
            use_plain_streams()
            prepare()
            serve(server_end.detach())

        sys.stdout.flush()  # or each new process would print the buffer again
        channel, server_end = socket.socketpair()
        if os.fork() == 0:
            _run_and_exit(prepare_and_serve)
        server_end.close()
        return cls(channel)

    @classmethod
    def inherited(cls, descriptor: int) -> ForkServer:
        """Connect to a server through its `fileno()`, which the parent process has passed on."""
        channel = socket.socket(fileno=descriptor)
        channel.set_inheritable(False)
        return cls(channel)

    def fileno(self) -> int:
        return self._channel.fileno()

    def close(self) -> None:
        """Disconnect. A server from `start` is killed, because it may still be importing."""
        self._channel.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def fork(self, function: Callable[[Connection], object], *, stdout: int = 1, stderr: int = 2) -> ForkedProcess:
        """Run `function(link)` in a new process. `link` is the other end of the result's `link`.

        Args:
            function: A function that the new process can import, or a `partial` of one.
            stdout: The file descriptor for its standard output; `stderr` is the one for its standard error.

        Raises:
            ConnectionError: The server has died.
        """
        link_socket, child_link = socket.socketpair()
        status, server_status = socket.socketpair()
        with link_socket, status:
            with child_link, server_status:
                descriptors = [child_link.fileno(), stdout, stderr, self.fileno(), server_status.fileno()]
                socket.send_fds(self._channel, [b"\0"], descriptors)
            pid = _read_number(status.fileno())
            if pid is None:
                raise ConnectionError("the fork server has ended")
            process = ForkedProcess(pid, Connection(link_socket.detach()), status.detach())

        with contextlib.suppress(OSError):  # if it has died already, its exit code says why
            process.link.send((sys.path, sys.argv, os.getcwd()))
            process.link.send(function)
        return process


class ForkedProcess:
    """A process that a fork server has started.

    Attributes:
        link: The connection to it.
        sentinel: A file descriptor that becomes ready when it has ended.
    """

    def __init__(self, pid: int, link: Connection, sentinel: int) -> None:
        self.pid = pid
        self.link = link
        self.sentinel = sentinel
        self._exit_code: int | None = None

    def wait(self, timeout_s: float | None = None) -> int | None:
        """Return the exit code, which is negative for a signal, or None if the process still runs after the timeout."""
        if self._exit_code is None and wait([self.sentinel], timeout_s):
            exit_code = _read_number(self.sentinel)
            self._exit_code = _UNKNOWN_EXIT_CODE if exit_code is None else exit_code
        return self._exit_code

    def kill(self) -> None:
        """Kill the process without waiting, unless it is known to have ended. Any thread may call this."""
        if self._exit_code is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Kill the process, wait for it, and release its file descriptors."""
        self.kill()
        self.wait()
        self.link.close()
        os.close(self.sentinel)


def serve(descriptor: int, modules: Sequence[str] = ()) -> NoReturn:
    """Import torch, and answer the requests that arrive on this socket until every requester has closed it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes of the terminal
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _preload(modules)
    request = wait_for_fork(descriptor)
    if request is None:
        os._exit(0)  # unloading torch would only take time
    use_fork_server(ForkServer.inherited(request.channel))  # a rank forks its script from there
    _run_and_exit(lambda: _run_requested_function(request))


class Request(NamedTuple):
    """The file descriptors of a new process. `channel` is the socket to its server."""

    link: int
    stdout: int
    stderr: int
    channel: int

    def take_over(self) -> Connection:
        """Make the requester's output this process's own, and return the link to the requester."""
        for descriptor, standard_stream in ((self.stdout, 1), (self.stderr, 2)):
            os.dup2(descriptor, standard_stream)
            os.close(descriptor)
        os.set_inheritable(self.link, False)
        return Connection(self.link)


def wait_for_fork(descriptor: int) -> Request | None:
    """Fork for each request on this socket, and return in that new process. Return None once all have closed it."""
    return _Server(socket.socket(fileno=descriptor)).run()


class _Server:
    """The server's loop. It has one thread, which makes forking safe."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._status_socket_by_pid: dict[int, int] = {}
        self._orphans = set[int]()
        self._wakeup, self._wakeup_writer = socket.socketpair()  # gets a byte when a process ends

    def run(self) -> Request | None:
        self._wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)  # without a handler, the signal wakes nothing

        while True:
            watched = {status: pid for pid, status in self._status_socket_by_pid.items() if pid not in self._orphans}
            ready = wait([self._requests, self._wakeup, *watched])
            for status in watched.keys() & ready:
                self._end_orphan(watched[status])
            if self._wakeup in ready:
                self._wakeup.recv(4096)
                self._report_exits()
            if self._requests in ready:
                request, descriptors, _, _ = socket.recv_fds(self._requests, 1, _DESCRIPTORS)
                if not request:
                    return None
                *of_process, status = descriptors
                if self._fork(Request(*of_process), status) == 0:
                    return Request(*of_process)

    def _fork(self, request: Request, status: int) -> int:
        pid = os.fork()
        if pid == 0:
            os.close(status)
            self._release()
            return pid

        for descriptor in request:
            os.close(descriptor)
        self._status_socket_by_pid[pid] = status
        _write_number(status, pid)
        return pid

    def _end_orphan(self, pid: int) -> None:
        """A script can't end itself while a long call keeps the interpreter's lock, and would hold its GPU."""
        self._orphans.add(pid)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)

    def _report_exits(self) -> None:
        for pid, status in [*self._status_socket_by_pid.items()]:
            ended_pid, wait_status = os.waitpid(pid, os.WNOHANG)
            if ended_pid:
                self._orphans.discard(pid)
                _write_number(status, os.waitstatus_to_exitcode(wait_status))
                os.close(self._status_socket_by_pid.pop(pid))

    def _release(self) -> None:
        """In a new process, give up everything that belongs to the server or to other processes."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for own_socket in (self._requests, self._wakeup, self._wakeup_writer):
            own_socket.close()
        for status in self._status_socket_by_pid.values():
            os.close(status)


def _run_requested_function(request: Request) -> None:
    """Take over the requester's output, import path, arguments and folder, and run the function that it sends."""
    link = request.take_over()
    sys.path[:], sys.argv[:], folder = link.recv()
    os.chdir(folder)
    link.recv()(link)


def _run_and_exit(function: Callable[[], object]) -> NoReturn:
    """Run the only work of a forked process, which must never return into the code of its parent."""
    exit_code = 1
    try:
        function()
        exit_code = 0
    except BaseException as error:
        print(traceback_text(error), file=sys.stderr)  # noqa: T201
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(exit_code)


def _preload(modules: Sequence[str]) -> None:
    """Import torch and these modules. If that fails, each new process does too, and its requester sees the error."""
    with importing_for_forks(), contextlib.suppress(ImportError):
        for module in (*modules, "torch._dynamo"):  # optimizers import the last at their first step
            import_module(module)


def _write_number(descriptor: int, number: int) -> None:
    with contextlib.suppress(OSError):  # the requester has ended
        os.write(descriptor, _NUMBER.pack(number))


def _read_number(descriptor: int) -> int | None:
    """Wait for the next number of a status socket. Return None if the server has died."""
    packed = os.read(descriptor, _NUMBER.size)
    return _NUMBER.unpack(packed)[0] if packed else None
