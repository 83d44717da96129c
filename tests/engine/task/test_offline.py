"""Processes that run a site's task download nothing, unless the site allows it."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.task.job import Job
from murmur.engine.task.offline import explaining_missing_downloads
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train
from murmur.protocol.site_errors import NEEDS_HUB_FILES

from ...command import murmur
from ...mock_hub import TASKS, MockHub, mock_hub
from ...tasks.tiny_text import make_base

pytestmark = pytest.mark.slow


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[MockHub]:
    with mock_hub(tmp_path) as running:
        running.folder.mkdir()
        (running.folder / "config.json").write_text("{}")
        yield running


def train_a_round(task: str, folder: Path, **options: str) -> None:
    """Let a rank create the first model and train it."""
    job = Job(
        id="create",
        kind="create",
        model=folder / "first",
        update=folder / "first",
        train=Train(steps=1),
        mu=0.0,
        metrics=("loss",),
        seed=0,
        round=1,
        client="a",
        random_only=False,
    )
    with Trainer(f"{TASKS}:{task}", options, workdir=folder) as trainer:
        trainer.run(job)
        result = trainer.run(replace(job, id="train", kind="train", update=folder / "update"))
    assert any(tensor.any() for tensor in load_file(result.update).values())


@pytest.mark.release
def test_a_rank_downloads_only_if_the_site_allows_it(hub: MockHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(OperatorError, match=r"start the agent with HF_HUB_OFFLINE=0.*hf_hub_download") as refusal:
        train_a_round("Downloads", tmp_path)
    assert refusal.value.facts["public"].startswith(NEEDS_HUB_FILES)
    assert not hub.requests

    with monkeypatch.context() as site:
        site.setenv("HF_HUB_OFFLINE", "0")
        train_a_round("Downloads", tmp_path)
    assert hub.requests


@pytest.mark.release
@pytest.mark.parametrize("tokenizer", ["BertTokenizer", pytest.param("T5Tokenizer", marks=pytest.mark.release)])
def test_a_tokenizer_that_is_not_in_the_cache_does_not_come_back_empty(tokenizer: str, hub: MockHub, tmp_path: Path):
    with pytest.raises(OperatorError, match=r"HF_HUB_OFFLINE=0.*the tokenizer owner/name has no vocabulary"):
        train_a_round("Tokenizes", tmp_path, tokenizer=tokenizer)
    assert not hub.requests


@pytest.mark.release
def test_a_tokenizer_loads_from_the_cache_once_it_is_downloaded(
    hub: MockHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    make_base(hub.folder, "bert")
    with monkeypatch.context() as site:
        site.setenv("HF_HUB_OFFLINE", "0")
        train_a_round("Tokenizes", tmp_path, tokenizer="BertTokenizer")
    hub.requests.clear()
    train_a_round("Tokenizes", tmp_path, tokenizer="BertTokenizer")
    assert not hub.requests


@pytest.mark.release
def test_a_check_downloads_a_model_once_for_all_rounds(hub: MockHub, tmp_path: Path):
    make_base(hub.folder, "llama")
    check = ("client", "check", "--task", f"{TASKS}:Transformer")
    refused = murmur(*check)
    assert refused.code == 1 and "`HF_HUB_OFFLINE=0 murmur client check`" in " ".join(refused.out.split())
    assert not hub.requests

    allowed = murmur(*check, environment={"HF_HUB_OFFLINE": "0"})
    assert allowed.code == 0, allowed.out
    hub.requests.clear()
    train_a_round("Transformer", tmp_path)
    assert not hub.requests


def test_other_errors_are_not_blamed_on_the_hub(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(FileNotFoundError), explaining_missing_downloads():
        Path("no such table").read_text()

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    with pytest.raises(OSError, match="connect"), explaining_missing_downloads():
        raise OSError("We couldn't connect to 'https://huggingface.co'")
