"""The CPU time of a newcomer's first commands, with all their processes: `python -m benchmarks.first_minute`.

Each is also compared with the reference `python -c "import torch"`, which runs before and after it.
"""

import ctypes
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import mean

from .process import free_port
from .report import Figure, document, median, note, options, print_report

DIGITS = Path(__file__).parents[1] / "examples" / "scripts" / "digits.py"
MURMUR = ("-m", "murmur")
REFERENCE = ("-c", "import torch")
PARTS = ("help", "up", "demo")
HELP_REPEATS = 5  # it is too short for one measurement
SET_CHILD_SUBREAPER = 36  # of prctl(2): orphaned descendants become this process's children


def main() -> None:
    arguments = options("first_minute", __doc__, PARTS).parse_args()
    folder = Path(arguments.dir)
    figures = measure(arguments.only or PARTS, folder, quick=arguments.quick)
    print_report(document(figures, folder=folder, quick=arguments.quick), arguments.form)


def measure(parts: Sequence[str], folder: Path, *, quick: bool) -> list[Figure]:
    """Return the CPU time of each part's command, in seconds and in units of the reference."""
    ctypes.CDLL(None).prctl(SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    reference_times = [_cpu_s(REFERENCE, folder)]

    figures: list[Figure] = []
    for part in parts:
        note(part)
        repeats = HELP_REPEATS if part == "help" else 1
        cpu_s = median([_cpu_s(_arguments(part, quick=quick), folder) for _ in range(repeats)])
        reference_times.append(_cpu_s(REFERENCE, folder))
        ratio = cpu_s / mean(reference_times[-2:])
        figures.append(Figure(name=f"{part}_cpu", value=cpu_s, unit="s"))
        figures.append(Figure(name=f"{part}_vs_torch", value=ratio, unit="x import torch"))
    return [*figures, Figure(name="import_torch_cpu", value=median(reference_times), unit="s")]


def _arguments(part: str, *, quick: bool) -> list[str]:
    """Return Python's arguments for a part's command."""
    if part == "help":
        return [*MURMUR, "--help"]
    if part == "demo":
        return [*MURMUR, "demo", "--exit", *(["--rounds", "1"] if quick else [])]
    up_options = ["--sites", "4", "--port", str(free_port()), "--exit"]
    return [*MURMUR, "up", str(DIGITS), *up_options, "--", "--epochs", "1" if quick else "5"]


def _cpu_s(arguments: Sequence[str], folder: Path) -> float:
    """Run Python in a new folder. Return its CPU time with that of all its descendants, also those that outlive it."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory(dir=folder) as working_folder:
        subprocess.run([sys.executable, *arguments], cwd=working_folder, check=True, stdout=subprocess.DEVNULL)
        with suppress(ChildProcessError):  # no descendant is left
            while True:
                os.wait()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


if __name__ == "__main__":
    main()
