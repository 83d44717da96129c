"""Translation of reasons from the coordinator and from sites."""

from __future__ import annotations

from murmur.protocol.reasons import Why
from murmur.web.text.labels import first_sentence
from murmur.web.text.language import use_language
from murmur.web.text.reasons import translate_reason
from murmur.web.text.refusals import client_reason_text


def test_a_reason_of_a_known_shape_keeps_its_numbers_and_another_stays() -> None:
    assert (
        translate_reason("1 clients left while collecting, 3 needed")
        == "too few sites remained while training and sending: 1 of the 3 needed"
    )
    assert translate_reason("11 clients are online, 12 are needed") == "11 sites are online, 12 are needed"
    reason = "no contact for 60 s while collecting"
    assert translate_reason(reason) == "no contact for 60 s while training and sending"
    with use_language("zh-Hans"):
        assert translate_reason(reason) == "在训练和发送时 60 秒没有消息"
        assert first_sentence(Why.DISK_FULL(what=Why.SPACE_FREE(free="1.2 GB"))) == "协调器的磁盘已满：可用 1.2 GB"
        assert translate_reason("not heard for 60 s while collecting") == translate_reason(reason), (
            "as earlier releases stored it"
        )
        assert translate_reason("out of memory on a {strange} device") == "out of memory on a {strange} device"


def test_an_epsilon_is_about_sites_or_about_the_clients_of_a_simulation() -> None:
    assumption = Why.ADD_OR_REMOVE(what=Why.ONE_CLIENT())
    assert translate_reason(assumption) == "neighbours differ in one site's whole participation: present or absent"
    assert translate_reason(assumption, simulated=True) == assumption


def test_a_sites_own_reason_is_shown_with_its_subject() -> None:
    why = "the run trains without local differential privacy, and this site limits epsilon to 3"
    assert client_reason_text(f"privacy_refusal:policy_dp: {why}").endswith(f"({why})")
    with use_language("zh-Hans"):
        assert translate_reason(why) == "此运行的训练不使用本地差分隐私，而本站点为其数据设定了 ε 上限 3"
        assert client_reason_text(f"privacy_refusal:policy_dp: {why}").endswith(f"({translate_reason(why)})")


def test_an_error_that_an_older_agent_sends_is_shown_without_pythons_markers() -> None:
    reason = "trainer_failed: weight = self.weights[patient]\n~~~~~~~~~~~~^^^^^^^^^\nKeyError: 123"
    assert client_reason_text(reason) == "weight = self.weights[patient]\nKeyError: 123"


def test_what_an_older_agent_sends_without_values_is_shown_as_a_whole_sentence() -> None:
    assert client_reason_text("bad_update: the metric … came out as … over …") == Why.METRIC_INVALID()
    diverged = "bad_update: element … of the update is …, in the tensor …: training diverged"
    assert client_reason_text(diverged) == "the update contains NaN or infinity: training diverged"
    with use_language("zh-Hans"):
        assert client_reason_text(diverged) == "更新含有 NaN 或无穷大：训练已发散"
