"""Run a command on this machine's GPUs, or on two stand-in GPUs if it has none.

    python tests/on_gpu.py pytest --gpu tests/gpu

If neither is possible, the command does not run, so that GPU tests never pass without a GPU.
"""

import os
import runpy
import subprocess
import sys
from pathlib import Path

STAND_IN = Path(__file__).resolve().with_name("stand_in_gpu")
REQUIREMENTS = runpy.run_path(str(STAND_IN / "stand_in" / "requirements.py"))
PRINT_GPU_NAMES = """
import torch
for index in range(torch.cuda.device_count() if torch.cuda.is_available() else 0):
    print(torch.cuda.get_device_name(index))
"""


def main(command: list[str]) -> None:
    if not command:
        sys.exit(__doc__)

    has_stand_in = str(STAND_IN) in os.environ.get("PYTHONPATH", "").split(os.pathsep)
    if REQUIREMENTS["torch_has_gpu_support"]() and not has_stand_in and (names := find_gpus()):
        os.environ.pop("STAND_IN_GPUS", None)  # tests take it to mean that they run on the stand-in
        print(f"Running on real GPUs: {', '.join(names)}.", file=sys.stderr)
    else:
        names = use_stand_in()
        print(
            f"Running on stand-in GPUs ({len(names)}), not on real ones: see docs/contributing/testing.md.",
            file=sys.stderr,
        )
    os.execvp(command[0], command)


def use_stand_in() -> list[str]:
    """Give child processes the stand-in, compile it if necessary, and return the names of its GPUs."""
    if obstacle := REQUIREMENTS["find_obstacle"]():
        sys.exit(f"PyTorch finds no GPU, and the stand-in GPU can't be used: {obstacle}")

    os.environ.setdefault("STAND_IN_GPUS", "2")
    search_path = [str(STAND_IN), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, search_path))
    names = find_gpus()
    if not names:
        sys.exit("The stand-in GPU is switched off: unset CUDA_VISIBLE_DEVICES and STAND_IN_GPUS")
    return names


def find_gpus() -> list[str]:
    """Return the names of the GPUs that a new process finds."""
    process = subprocess.run([sys.executable, "-c", PRINT_GPU_NAMES], stdout=subprocess.PIPE, text=True)
    if process.returncode:
        sys.exit("PyTorch failed to start: see the error above. The stand-in GPU needs g++ 12 or later to compile")
    return process.stdout.splitlines()


if __name__ == "__main__":
    main(sys.argv[1:])
