"""Compiles and loads the stand-in's C++ code."""

import ctypes
import fcntl
import hashlib
import re
import subprocess
from pathlib import Path

import torch

from .settings import Settings

SOURCES = Path(__file__).parents[1] / "device"
BUILDS = Path(__file__).parents[1] / "build"
TORCH = Path(torch.__file__).parent
OPERATOR_DECLARATIONS = TORCH.parent / "torchgen/packaged/ATen/native/native_functions.yaml"


class State(ctypes.Structure):
    """The struct `State` of state.h, which explains the fields."""

    _fields_ = (
        ("device_count", ctypes.c_int64),
        ("limit_bytes", ctypes.c_int64),
        ("used_bytes", ctypes.c_int64),
        ("peak_bytes", ctypes.c_int64),
        ("waits", ctypes.c_int64),
        ("sync_debug_mode", ctypes.c_int64),
        ("driver_started", ctypes.c_int64),
        ("forked_after_start", ctypes.c_int64),
        ("assertion_failed", ctypes.c_int64),
    )


class Library:
    """The C++ code. Loading it registers the device with torch."""

    def __init__(self, settings: Settings) -> None:
        self._functions = ctypes.CDLL(str(_build_once()))
        self.state = State.in_dll(self._functions, "stand_in_state")
        self.state.device_count = settings.visible_gpus
        self.state.limit_bytes = settings.memory_bytes

        names = [name.encode() for name in _operators_without_device_check()]
        null_terminated_array = ctypes.c_char_p * (len(names) + 1)
        self._functions.stand_in_install(null_terminated_array(*names))

    def resize(self, storage: torch.UntypedStorage, size_bytes: int) -> None:
        """Resize a storage on a device, keeping its content."""
        self._functions.stand_in_resize(ctypes.c_void_p(storage._cdata), ctypes.c_size_t(size_bytes))


def _build_once() -> Path:
    """Return the library for these sources and this torch. One process compiles it while the others wait."""
    sources = b"".join(source.read_bytes() for source in sorted(SOURCES.iterdir()))
    library = BUILDS / f"{torch.__version__}-{hashlib.sha256(sources).hexdigest()[:16]}.so"
    if library.exists():
        return library

    BUILDS.mkdir(exist_ok=True)
    with (BUILDS / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            _compile(library)
    return library


def _compile(library: Path) -> None:
    unfinished = library.with_suffix(".unfinished")  # other processes load the library as soon as it exists
    compiler_flags = ["-std=c++20", "-shared", "-fPIC", "-isystem", TORCH / "include"]
    linker_flags = [f"-L{TORCH}/lib", f"-Wl,-rpath,{TORCH}/lib", "-lc10", "-ltorch_cpu"]
    subprocess.run(["g++", *compiler_flags, SOURCES / "install.cpp", *linker_flags, "-o", unfinished], check=True)
    unfinished.rename(library)


def _operators_without_device_check() -> set[str]:
    """Return the operators for which a CUDA build doesn't check that all tensors are on one device."""
    names = {"aten::index"}
    for declaration in OPERATOR_DECLARATIONS.read_text().split("\n- func: ")[1:]:
        if "device_check: NoCheck" in declaration:
            name = re.split(r"[.(]", declaration, maxsplit=1)[0].rstrip("_")
            names |= {f"aten::{name}", f"aten::{name}_"}  # with the variant that works in place
    return names
