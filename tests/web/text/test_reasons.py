"""Translation of reasons from the coordinator and from sites."""

from murmur.protocol.reasons import Why
from murmur.web.text.labels import first_sentence
from murmur.web.text.language import use_language
from murmur.web.text.reasons import translate_reason
from murmur.web.text.refusals import client_reason_text


def test_a_reason_of_the_table_keeps_its_numbers_and_another_stays() -> None:
    too_few = Why.CLIENTS_LEFT(n=1, state="collecting", needed=3)
    assert translate_reason(too_few) == "too few sites remained while training and sending: 1 of the 3 needed"
    reason = Why.NO_CONTACT(s=60, state="collecting")
    assert translate_reason(reason) == "no contact for 60 s while training and sending"
    with use_language("zh-Hans"):
        assert translate_reason(reason) == "在训练和发送时 60 秒没有消息"
        assert first_sentence(Why.DISK_FULL(what=Why.SPACE_FREE(free="1.2 GB"))) == "协调器的磁盘已满：可用 1.2 GB"
        assert translate_reason("out of memory on a {strange} device") == "out of memory on a {strange} device"


def test_an_epsilon_is_about_sites_or_about_the_clients_of_a_simulation() -> None:
    assumption = Why.ADD_OR_REMOVE(what=Why.ONE_CLIENT())
    assert translate_reason(assumption) == "neighbours differ in one site's whole participation: present or absent"
    assert translate_reason(assumption, simulated=True) == assumption


def test_a_sites_own_reason_is_shown_with_its_subject() -> None:
    why = Why.EPSILON_LIMITED(epsilon=3)
    refusal = Why.SITE_REFUSED(refusal="policy_dp", why=why)
    assert client_reason_text(refusal).endswith(f"({why})")
    with use_language("zh-Hans"):
        assert client_reason_text(refusal).endswith("(此运行的训练不使用本地差分隐私，而本站点为其数据设定了 ε 上限 3)")


def test_a_reason_that_a_site_sends_without_values_is_shown_as_a_whole_sentence() -> None:
    diverged = Why.SITE_FAILED(error="bad_update", why=Why.UPDATE_NOT_FINITE())
    assert client_reason_text(diverged) == "the update contains NaN or infinity: training diverged"
    with use_language("zh-Hans"):
        assert client_reason_text(diverged) == "更新含有 NaN 或无穷大：训练已发散"
