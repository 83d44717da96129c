import pytest
import torch

from murmur.engine.compute import precision
from murmur.engine.compute.precision import resolve_precision


def test_auto_precision_is_fp32_on_a_cpu_without_bf16_instructions(monkeypatch):
    cpu = torch.device("cpu")
    for has, expected in ((True, "bf16"), (False, "fp32")):
        monkeypatch.setattr(precision, "_cpu_has_bf16", lambda has=has: has)
        assert resolve_precision("auto", cpu) == expected
        assert resolve_precision("fp16", cpu) == "fp16"


@pytest.mark.gpu
def test_auto_precision_on_a_gpu_is_bf16_from_ampere_on():
    major, _ = torch.cuda.get_device_capability()
    assert resolve_precision("auto", torch.device("cuda", 0)) == ("bf16" if major >= 8 else "fp16")
