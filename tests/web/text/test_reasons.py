"""Translation of reasons from the coordinator and from sites, by their patterns."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from murmur.web.text.language import speaking
from murmur.web.text.reasons import SENTENCES, told
from murmur.web.text.refusals import in_words

ROOT = Path(__file__).parents[3]
CODE = [
    (ROOT / "protocol" / "views" / "audit.py"),
    (ROOT / "protocol" / "views" / "account_names.py"),
    (ROOT / "protocol" / "data_contract.py"),
    (ROOT / "protocol" / "views" / "__init__.py"),
    (ROOT / "protocol" / "recipe.py"),
    *(ROOT / "coordinator").rglob("*.py"),
    *(ROOT / "clients").rglob("*.py"),
    *(ROOT / "privacy" / "dp").glob("*.py"),
    *(ROOT / "simulation").rglob("*.py"),
    ROOT / "aggregation" / "server.py",
    *(ROOT / "rounds").glob("*.py"),
]


@pytest.fixture(scope="module")
def written() -> str:
    """The source code that writes reasons, with joined string literals."""
    return re.sub(r'"\s*f?"', "", "".join(path.read_text() for path in CODE))


@pytest.mark.parametrize("sentence", SENTENCES)
def test_each_shape_is_one_that_is_written(sentence: str, written: str) -> None:
    for piece in re.split(r"\{\w+\}|: |, ", sentence):
        assert piece.strip(" .;") in written, piece


def test_a_reason_of_a_known_shape_keeps_its_numbers_and_another_stays() -> None:
    assert told("1 clients left while collecting, 3 needed") == "1 client left while training and sending, 3 needed"
    assert told("11 clients are online, 12 are needed") == "11 clients are online, 12 are needed"
    reason = "no contact for 60 s while collecting"
    assert told(reason) == "no contact for 60 s while training and sending"
    with speaking("zh-Hans"):
        assert told(reason) == "在训练和发送时 60 秒没有消息"
        assert told("the disk of the coordinator's blobs is full: 1.2 GB are free") == "协调器的磁盘已满：可用 1.2 GB"
        assert told("not heard for 60 s while collecting") == told(reason), "as earlier releases stored it"
        assert told("out of memory on a {strange} device") == "out of memory on a {strange} device"


def test_a_sites_own_reason_is_shown_with_its_subject() -> None:
    why = "the run trains without local differential privacy, and this site allows its data an epsilon of 3"
    assert in_words(f"privacy_refusal:policy_dp: {why}").endswith(f"({why})")
    with speaking("zh-Hans"):
        assert told(why) == "此运行的训练不使用本地差分隐私，而本站点为其数据设定了 ε 上限 3"
        assert in_words(f"privacy_refusal:policy_dp: {why}").endswith(f"({told(why)})")


def test_an_error_that_an_older_agent_sends_is_shown_without_pythons_markers() -> None:
    reason = "trainer_failed: weight = self.weights[patient]\n~~~~~~~~~~~~^^^^^^^^^\nKeyError: 123"
    assert in_words(reason) == "weight = self.weights[patient]\nKeyError: 123"
