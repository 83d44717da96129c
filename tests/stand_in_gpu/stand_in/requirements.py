"""What the stand-in needs of a machine. Nothing here imports torch."""

import importlib.util
import sys
from pathlib import Path

TORCH_RELEASES = ("2.15", "2.16")  # the C++ code uses torch's internal interfaces, which change between releases
GPU_LIBRARIES = ("libtorch_cuda.so", "libtorch_hip.so", "torch_cuda.dll")
INSTALL_TORCH = f"pip install 'torch=={TORCH_RELEASES[-1]}.*'"


def torch_has_gpu_support() -> bool:
    """Return whether the installed torch is built for real GPUs, and so has the device type "cuda" already."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return False
    libraries = Path(spec.origin).with_name("lib")
    return any((libraries / name).exists() for name in GPU_LIBRARIES)


def find_obstacle() -> str | None:
    """Return why the stand-in can't work here, with the remedy, or None if it can."""
    import shutil  # these two would slow down the start of every process
    from importlib.metadata import version

    if sys.platform != "linux":
        return "it needs Linux. Run the tests in a Linux container"
    if not version("torch").startswith(tuple(f"{release}." for release in TORCH_RELEASES)):
        return f"it is not written for PyTorch {version('torch')}. Run: {INSTALL_TORCH}"
    if shutil.which("g++") is None:
        return "it needs a C++ compiler. Install g++"
    return None
