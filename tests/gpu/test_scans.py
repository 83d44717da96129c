"""`images` and `volumes` on all CUDA devices, in fp32 and bf16: the same update as on the CPU."""

import pytest
import torch

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="torch finds no CUDA device on this machine"),
]


@pytest.mark.parametrize("tune", ["head", "lora", "unet"])
def test_gpus_give_the_update_of_the_cpu(tmp_path, tune):
    for name in ("monai", "nibabel", "transformers", "peft"):
        pytest.importorskip(name)
    from tests.tasks.scans import PLAN, errors_of_processes, images, tiny_base, volumes

    if tune == "unet":
        reference, options = "volumes", PLAN | {"folder": str(volumes(tmp_path / "site"))}
    else:
        reference, options = "images", tiny_base(tmp_path) | {"folder": str(images(tmp_path / "site")), "tune": tune}
    fp32, bf16 = errors_of_processes(reference, options, tmp_path, min(2, torch.cuda.device_count()))
    assert fp32 < 0.01 and bf16 < 0.1  # convolutions may use TF32
