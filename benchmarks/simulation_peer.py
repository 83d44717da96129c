"""Common code for other simulators. Imports only simulated_models, torch and safetensors."""

import importlib.metadata
import json
import os
import platform
import time
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file


class Rounds:
    """Seconds of each round, and CPU seconds of this process and its descendants."""

    def __init__(self) -> None:
        self.seconds = list[float]()
        self.cpu_s = list[float]()

    def begin(self) -> None:
        self._began = time.monotonic()
        self._cpu_s = cpu_s()

    def end(self) -> None:
        self.seconds.append(time.monotonic() - self._began)
        self.cpu_s.append(cpu_s() - self._cpu_s)

    def write(self, request: dict[str, Any], module: torch.nn.Module, *packages: str) -> None:
        versions = {name: importlib.metadata.version(name) for name in packages} | {"python": platform.python_version()}
        save_file({name: t.contiguous() for name, t in module.state_dict().items()}, request["model"])
        result = {"seconds": self.seconds, "cpu_s": self.cpu_s, "versions": versions}
        Path(request["result"]).write_text(json.dumps(result))


@cache
def loaded(path: str) -> dict[str, torch.Tensor]:
    """A file's tensors, read once per process; sets one thread."""
    torch.set_num_threads(1)
    return load_file(path)


def cpu_s() -> float:
    """CPU seconds of this process and its running descendants; Linux only."""
    parents = dict[int, int]()
    cpu_s_by_pid = dict[int, float]()
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            fields = (folder / "stat").read_text().rpartition(")")[2].split()
        except OSError:  # it has ended meanwhile
            continue
        parents[int(folder.name)] = int(fields[1])
        cpu_s_by_pid[int(folder.name)] = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")

    def is_descendant(pid: int) -> bool:
        while pid in parents and pid != os.getpid():
            pid = parents[pid]
        return pid == os.getpid()

    return sum(s for pid, s in cpu_s_by_pid.items() if is_descendant(pid))
