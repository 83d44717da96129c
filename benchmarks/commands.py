"""The duration of `murmur demo`, and the CPU time of two commands with its coordinator."""

import resource
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from .report import Figure, median
from .runs import Scale

MURMUR = (sys.executable, "-m", "murmur")


def measure(scale: Scale) -> list[Figure]:
    with tempfile.TemporaryDirectory(dir=scale.folder) as name:
        began = time.monotonic()
        data = ("--data", str(Path(name) / "coordinator"))
        command = [*MURMUR, "demo", "--json", "--dir", name, *(["--rounds", "1"] if scale.quick else [])]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as demo:
            try:
                if not any(line.startswith("{") for line in demo.stdout or ()):
                    raise RuntimeError("the demo failed")
                took_s = time.monotonic() - began
                listing = median([_cpu_s("run", "list", *data) for _ in range(3)])
                fit = _cpu_s("study", "fit", "heart-disease", "ill ~ age + sex", *data)
            finally:
                demo.send_signal(signal.SIGTERM)
    return [
        Figure(name="demo", value=took_s, unit="s"),
        Figure(name="run_list_cpu", value=listing, unit="s"),
        Figure(name="study_fit_cpu", value=fit, unit="s"),
    ]


def _cpu_s(*arguments: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([*MURMUR, *arguments], check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
