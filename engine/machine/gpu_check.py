"""Checks whether torch can use the machine's GPUs, and whether Triton can compile kernels for them."""

import logging
import os
import shutil
import subprocess
import sysconfig
from collections import Counter

from ..task.check_result import CheckResult, green, red, yellow
from .gpus import Cuda, find_cuda

log = logging.getLogger(__name__)

COMPILER_S = 30.0  # reading Python.h takes a fraction of a second
WITHOUT_TRITON = "train.compile has no effect, and a few of PyTorch's own operations fail"


def check_gpus(cuda: Cuda) -> CheckResult:
    """Check whether torch can use the machine's GPUs, and give advice if not. Missing or hidden GPUs are no fault."""
    if cuda.names:
        gpus = ", ".join(f"{count} x {name}" for name, count in Counter(cuda.names).items())
        return green("GPU", f"{gpus}, driver {cuda.driver or '?'}, CUDA {cuda.built_for or '?'}")
    if cuda.is_unusable:
        cause, remedy = _explain_unusable(cuda)
        remedy += '. To train on the CPU on purpose, set CUDA_VISIBLE_DEVICES=""'
        return red("GPU", f"{cause}: training runs on the CPU", remedy)
    if cuda.hidden:
        return green("GPU", "hidden by CUDA_VISIBLE_DEVICES: training runs on the CPU")
    return green("GPU", "none: training runs on the CPU")


def _explain_unusable(cuda: Cuda) -> tuple[str, str]:
    """Return why torch can't use the GPUs, and the remedy."""
    driver = cuda.driver or "?"
    if cuda.built_for is None:
        return (
            "this machine has a GPU, but this PyTorch is the CPU build",
            "install PyTorch for the driver's CUDA version from https://pytorch.org/get-started, or build the "
            "client's image with such a version, for example --build-arg TORCH=cu130",
        )
    if "too old" in cuda.warned:
        return (
            f"the driver {driver} is too old for this PyTorch, which needs CUDA {cuda.built_for}",
            "update the driver, or install PyTorch for an older CUDA version",
        )
    return (
        f"PyTorch for CUDA {cuda.built_for} finds no device; the driver is {driver}",
        "check nvidia-smi and CUDA_VISIBLE_DEVICES; start containers with --gpus all; without /dev/nvidia-uvm, run "
        "`nvidia-modprobe -u -c 0`",
    )


def log_unused_gpus() -> None:
    """Log a warning with the remedy if this process is about to train on the CPU, although the machine has GPUs."""
    cuda = find_cuda()
    if cuda.is_unusable:
        result = check_gpus(cuda)
        log.warning("the GPUs stay unused", extra={"why": result.said, "remedy": result.todo})


def check_triton() -> CheckResult:
    """Check that Triton, which comes with PyTorch for CUDA, could compile the C module that starts its kernels."""
    compiler = os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")  # in Triton's order
    if compiler is None or shutil.which(compiler) is None:
        remedy = "install one (apt install gcc libc6-dev), or name it in the variable CC"
        return yellow("Triton", f"there is no C compiler: {WITHOUT_TRITON}", remedy)

    if not _finds_python_headers(compiler):
        remedy = f"install them: apt install libc6-dev python{sysconfig.get_python_version()}-dev"
        return yellow("Triton", f"the headers of Python or of the C library are missing: {WITHOUT_TRITON}", remedy)
    return green("Triton", "the C compiler and Python's headers that it needs are installed")


def _finds_python_headers(compiler: str) -> bool:
    headers = sysconfig.get_path("include", scheme="posix_prefix")
    command = [compiler, "-fsyntax-only", f"-I{headers}", "-x", "c", "-"]
    try:
        subprocess.run(command, input=b"#include <Python.h>\n", capture_output=True, timeout=COMPILER_S, check=True)
    except OSError, subprocess.SubprocessError:
        return False
    return True
