"""Offered code loads the cached models that it names, and sees no others."""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from murmur.clients.offers.hub_models import named_model_paths
from murmur.clients.offers.workplace import Workplace
from murmur.clients.settings import parse_settings
from murmur.protocol.offers import Offer

from ...bubblewrap import needs_bubblewrap

COMMIT = "0" * 40
CODE = """
import os
from huggingface_hub import hf_hub_download
print(open(hf_hub_download("lab/public", "weights", local_files_only=True)).read())
print(*sorted(name for _, _, names in os.walk(os.environ["HF_HUB_CACHE"]) for name in names))
"""


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two models, whose weights are in the store that all models share."""
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    (tmp_path / "hub" / "blobs").mkdir(parents=True)
    for name in ("public", "public-tuned"):
        (tmp_path / "hub" / "blobs" / name).write_text(f"{name} weights")
        model = tmp_path / "hub" / f"models--lab--{name}"
        for folder in ("refs", "blobs", f"snapshots/{COMMIT}"):
            (model / folder).mkdir(parents=True)
        (model / "refs" / "main").write_text(COMMIT)
        (model / "blobs" / "etag").symlink_to(f"../../blobs/{name}")
        (model / "snapshots" / COMMIT / "weights").symlink_to("../../blobs/etag")


@pytest.mark.parametrize(
    ("text", "option", "found"),
    [
        ('load("lab/public")', "", ["public"]),
        ("", "--model=lab/public-tuned --lr 1", ["public-tuned"]),
        ('"other-lab/public", "lab/public2"  # unlike lab/public', "public", []),
    ],
)
def test_only_a_whole_name_counts(text: str, option: str, found: list[str]):
    folders = [Path(path).name for path in named_model_paths([text], [option]) if Path(path).is_dir()]
    assert folders == [f"models--lab--{name}" for name in found]


def test_a_link_out_of_the_cache_is_not_followed(tmp_path: Path):
    (tmp_path / "token").touch()
    (tmp_path / "hub" / "models--lab--public" / "blobs" / "link").symlink_to(tmp_path / "token")
    assert [Path(path).name for path in named_model_paths([CODE], [])] == ["models--lab--public", "etag"]


@needs_bubblewrap
@pytest.mark.slow
def test_the_sandbox_has_only_the_named_model(tmp_path: Path):
    values = {"name": "a", "coordinator": "https://example.org", "tasks": {"t": {"offers": str(tmp_path / "data")}}}
    offer = Offer(task="t", reference="train.py:Script", files={"train.py": CODE})
    with closing(Workplace(parse_settings(values, tmp_path / "site"), offer)) as workplace:
        sandbox = workplace.launcher().sandbox
        assert sandbox
        printed = subprocess.check_output(sandbox.command(CODE), env=sandbox.environment(), text=True)
    assert printed.splitlines() == ["public weights", "etag main public weights"]
