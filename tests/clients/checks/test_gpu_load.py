"""Busy and full GPUs are recognized from the output of nvidia-smi."""

import pytest

from murmur.clients.checks import gpu_load
from murmur.clients.checks.gpu_load import describe_busy_gpus

LISTING = """\
GPU-idle, 0, 4, 81000
GPU-desktop, 8, 1200, 23000
GPU-training, 97, 9000, 72000
GPU-waiting, 0, 60000, 21000
GPU-small, 0, 100, 900
GPU-divided, [N/A], [N/A], [N/A]
"""


@pytest.mark.parametrize(
    ("uuid", "sentences"),
    [
        ("idle", []),
        ("desktop", []),
        ("training", ["cuda:1 is 97 % busy, with 9,000 MiB used and 72,000 free"]),
        ("waiting", ["cuda:1 is 0 % busy, with 60,000 MiB used and 21,000 free"]),
        ("small", ["cuda:1 is 0 % busy, with 100 MiB used and 900 free"]),
        ("divided", []),
        ("unlisted", []),
    ],
)
def test_only_visible_gpus_that_are_busy_or_full_are_described(monkeypatch, uuid: str, sentences: list[str]):
    monkeypatch.setattr(gpu_load, "QUERY", ["printf", "%s", LISTING])
    assert describe_busy_gpus(["idle", uuid]) == sentences


@pytest.mark.parametrize("command", ["false", "no-such-command"])
def test_without_an_answer_no_gpu_counts_as_busy(monkeypatch, command: str):
    monkeypatch.setattr(gpu_load, "QUERY", [command])
    assert describe_busy_gpus(["idle"]) == []
