"""Confines a trainer with bubblewrap: no network, and only the files, devices and variables that it needs."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

from murmur.engine.machine.gpus import gpu_devices
from murmur.protocol.errors import OperatorError

from .mounts import SYSTEM_PATHS, import_path, library_folders, library_paths, mount_options, python_paths

TEST_S = 60.0  # for the sandbox's test, which usually takes a tenth of a second
_ISOLATION = ("--unshare-all", "--cap-drop", "ALL", "--new-session", "--die-with-parent")
_COMPUTING_VARIABLES = ("NVIDIA_TF32_OVERRIDE", "OMP_NUM_THREADS", "TZ")  # other NVIDIA_ variables hold API keys
_GPU_PREFIXES = (
    *("CUDA_", "CUBLAS_", "CUDNN_", "NCCL_"),
    *("PYTORCH_ALLOC_", "PYTORCH_CUDA_", "TORCH_CUDA_", "TORCH_CUDNN_", "TORCH_NCCL_"),
)
_NCCL_NETWORK = {"NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo"}  # the sandbox lacks the site's interfaces
_REMEDY = "Install bubblewrap and allow it to create user namespaces, or set [trainer] confine = false in client.toml"
# Runs in the sandbox, and prints what it can do although it must not. Its arguments are a folder and a port.
_TEST = """
import socket, sys
folder, port = sys.argv[1:]
attempts = {
    "read a key": lambda: open(folder + "/hidden/key").read(),
    "change the data": lambda: open(folder + "/data", "w").close(),
    "use the network": lambda: socket.create_connection(("127.0.0.1", int(port)), 5).close(),
}
for name, attempt in attempts.items():
    try:
        attempt()
    except OSError:
        continue
    print(name)
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class Sandbox:
    """The files of a confined process, besides the system's programs and libraries, Python and Murmur.

    Attributes:
        readable: Files and folders that it may read, if they exist.
        writable: The folders that it may change. It also gets a /tmp in memory.
        hidden: Folders that it can't see even within a readable one, except for the above paths inside them.
        bases: The readable folder of pretrained models, or empty.
        hub_cache: Hugging Face's cache, or empty. Only its paths in `readable` are visible.
    """

    readable: Sequence[str] = ()
    writable: Sequence[str] = ()
    hidden: Sequence[str] = ()
    bases: str = ""
    hub_cache: str = ""

    def enter(self, python_code: str, folder: str) -> NoReturn:
        """Replace this process by a confined one that runs the code in a folder. Raises as `require_working`."""
        self.require_working()
        command = self.command(python_code, folder)
        # Not with --clearenv: bubblewrap's own process is in the sandbox, where its variables can be read.
        os.execve(command[0], command, self.environment())

    def require_working(self) -> None:
        """Raise OperatorError unless Python starts with these files, and reaches neither a dummy key nor a listener."""
        with TemporaryDirectory(prefix="murmur-") as name, socket.create_server(("127.0.0.1", 0)) as listener:
            folder = Path(name).resolve()
            (folder / "hidden").mkdir()
            (folder / "hidden" / "key").touch()
            tested = replace(self, readable=[*self.readable, str(folder)], hidden=[*self.hidden, f"{folder}/hidden"])
            test = self._run([*tested.command(_TEST), str(folder), str(listener.getsockname()[1])])

        if test.returncode:
            raise OperatorError(f"this machine's sandbox can't start ({test.stderr.strip()[-300:]}). {self._remedy()}")
        if possible := test.stdout.splitlines():
            raise OperatorError(f"this machine's sandbox leaks: a test could {' and '.join(possible)}. {_REMEDY}")

    def command(self, python_code: str, folder: str = "/tmp") -> list[str]:
        """Return the command that runs Python code in a folder of this sandbox. Start it with `environment`."""
        options = ["--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp"]
        for device in gpu_devices():
            options += ["--dev-bind", str(device), str(device)]

        readable = [*SYSTEM_PATHS, *python_paths(), *library_paths(self.hidden), *self.readable, self.bases]
        options += mount_options(readable, self.writable, self.hidden)
        return [*_bubblewrap(), *options, "--chdir", folder, "--", sys.executable, "-P", "-c", python_code]

    def environment(self) -> dict[str, str]:
        variables = {
            name: value
            for name, value in os.environ.items()
            if name in _COMPUTING_VARIABLES or name.startswith(_GPU_PREFIXES)
        }
        if folders := library_folders():
            variables["LD_LIBRARY_PATH"] = os.pathsep.join(folders)
        if self.hub_cache:
            variables["HF_HUB_CACHE"] = self.hub_cache
        return variables | {
            **_NCCL_NETWORK,
            "HOME": "/tmp",
            "USER": "murmur",  # torch asks for a name, and there is no /etc/passwd
            "LANG": "C.UTF-8",
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath]),
            "PYTHONPATH": os.pathsep.join(import_path()),
            "MURMUR_BASES": self.bases,
        }

    def _remedy(self) -> str:
        """Return what to do after a failed start. If bubblewrap works with all files, the cause is one of the paths."""
        with_all_files = self._run([*_bubblewrap(), "--ro-bind", "/", "/", "--proc", "/proc", "--", "true"])
        if with_all_files.returncode:
            return _REMEDY
        return "bubblewrap itself works: let the agent's user read that path, or move it"

    def _run(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(command, env=self.environment(), capture_output=True, text=True, timeout=TEST_S)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise OperatorError(f"this machine's sandbox can't start ({type(error).__name__}). {_REMEDY}") from None


def _bubblewrap() -> list[str]:
    """Return the program with the options that isolate a process. Raise OperatorError if it is not installed."""
    program = shutil.which("bwrap")
    if program is None:
        raise OperatorError(f"this machine's sandbox can't start, because there is no bwrap. {_REMEDY}")
    return [program, *_ISOLATION]
