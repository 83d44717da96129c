"""The tasks `chat` and `texts` on all CUDA devices, in float32 and bf16."""

from pathlib import Path

import pytest
import torch

from tests.tasks.tiny_text import CLASSES, check_processes_and_bf16, make_base

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="torch finds no CUDA device on this machine"),
]


@pytest.mark.parametrize(("task", "tune"), [("chat", "lora"), ("texts", "head"), ("texts", "lora"), ("texts", "all")])
def test_gpus_give_the_update_of_the_cpu(tmp_path: Path, task: str, tune: str):
    make_base(tmp_path / "tiny", "llama" if task == "chat" else "bert")
    model = {"bases": str(tmp_path), "base": "tiny", "tune": tune} | ({"classes": CLASSES} if task == "texts" else {})
    check_processes_and_bf16(task, model, tmp_path, min(2, torch.cuda.device_count()))
