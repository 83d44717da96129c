"""The precision of forward passes: fp32, or mixed precision with bf16 or fp16."""

from pathlib import Path
from typing import Literal

import torch

Precision = Literal["fp32", "bf16", "fp16"]
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


def resolve_precision(asked: str, device: torch.device) -> Precision:
    """Return the precision for training: the one asked for, or for "auto" the fastest that the hardware supports.

    That is bf16 if possible, fp16 on older GPUs, and otherwise fp32. On a CPU without bf16 instructions, autocast works
    but was 16 times slower than fp32.
    """
    if asked != "auto":
        return asked  # pyright: ignore[reportReturnType]: the recipe allows these three besides "auto"
    if device.type == "cuda":
        return "bf16" if torch.cuda.is_bf16_supported(including_emulation=False) else "fp16"
    return "bf16" if _cpu_has_bf16() else "fp32"


def _cpu_has_bf16() -> bool:
    try:
        cpu_info = Path("/proc/cpuinfo").read_text()
    except OSError:
        return False
    flags_line = cpu_info.partition("flags")[2].partition("\n")[0]
    return bool({"avx512_bf16", "amx_bf16"} & set(flags_line.split()))


def autocast(precision: Precision, device: torch.device) -> torch.autocast:
    return torch.autocast(device.type, dtype=DTYPES[precision], enabled=precision != "fp32")
