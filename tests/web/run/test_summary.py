from datetime import timedelta

import pytest

from murmur.coordinator.service.service import Service
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.run_length import remaining_s
from murmur.protocol.views import AssignmentView, RoundView
from murmur.web.run import summary

from ..federation import ROUND_S, START, Federation


def round_of(*states: str, needed: int = 3, state: str = "collecting") -> RoundView:
    rows = tuple(AssignmentView(client=f"client-{i}", state=s) for i, s in enumerate(states))
    return RoundView(
        n=1, kind="train", attempt=1, state=state, opened_at=START, closed_at=None, threshold=needed, assignments=rows
    )


def test_steps_before_the_current_one_are_done() -> None:
    found = summary.steps(round_of(state="collecting"), secure=True)
    assert [s.state for s in found] == ["done", "done", "done", "now", "todo", "todo", "todo"]
    assert found[3].word == "Training, masking, sending"
    assert found[2].word == "Secret shares stored"


@pytest.mark.parametrize(("state", "expected"), [("committed", "done"), ("failed", "todo"), ("unheard-of", "todo")])
def test_a_round_that_is_in_no_phase_has_no_current_step(state: str, expected: str) -> None:
    assert {s.state for s in summary.steps(round_of(state=state), secure=True)} == {expected}


def test_a_plain_round_has_no_steps_about_keys() -> None:
    assert [s.key for s in summary.steps(None, secure=False)] == ["selecting", "collecting", "aggregating"]


def test_the_cohort_is_counted_by_state() -> None:
    count = summary.cohort(round_of("uploaded", "counted", "working", "offered", "dropped", "failed"))
    assert (count.asked, count.left, count.sent, count.lost, count.needed) == (6, 4, 2, 2, 3)


@pytest.mark.parametrize(
    ("states", "tone", "said"),
    [
        (["working"] * 5, "ok", "5 sites taking part; the round can lose 2 more."),
        (["working"] * 3 + ["dropped"], "warn", "All 3 remaining sites are needed."),
        (["working"] * 2, "bad", "2 sites left, 3 needed"),
        ([], "mute", "not chosen yet"),
    ],
)
def test_the_distance_to_the_threshold_is_a_sentence(states: list[str], tone: str, said: str) -> None:
    sentence, got = summary.describe_loss_margin(summary.cohort(round_of(*states)), secure=True)
    assert got == tone and said in sentence


def test_a_large_cohorts_table_starts_with_what_needs_attention() -> None:
    shown = summary.shown_clients(round_of(*["counted"] * 90, "dropped", "working"))
    assert len(shown) == summary.TABLE_CLIENTS
    assert [a.state for a in shown[:3]] == ["dropped", "working", "counted"]


def test_the_remaining_time_follows_the_pace_of_the_last_rounds(console: Service) -> None:
    # A round takes 21 s. The last one closed 14 s ago; 8 rounds are left.
    left = remaining_s(console.run("heart-disease"), START)
    assert left == pytest.approx(8 * ROUND_S - 14, abs=2)


def test_a_round_that_takes_long_does_not_promise_less_than_the_others(console: Service) -> None:
    left = remaining_s(console.run("heart-disease"), START + timedelta(hours=3))
    assert left == pytest.approx(7 * ROUND_S, abs=3)


def test_no_time_is_promised_for_a_run_that_ended_or_just_began(console: Service, federation: Federation) -> None:
    assert remaining_s(console.run("heart-pilot"), START) is None
    federation.add_run("new", 1)
    assert remaining_s(console.run("new"), START) is None


def test_the_evaluation_after_the_last_round_is_called_so(console: Service, federation: Federation) -> None:
    federation.add_run("last", 2, rounds=2)
    assert summary.position(console.run("last")) == ("Final evaluation", "after 2 rounds")
    assert summary.position(console.run("heart-disease")) == ("Round 18", "of 25")
    assert summary.position(console.run("heart-pilot")) == ("12 rounds", "of 12")


def test_the_strip_has_a_cell_per_round(console: Service) -> None:
    strip = summary.progress_strip(console.run("heart-disease"))
    assert [strip.count(f'"cell {tone}"') for tone in ("ok", "now", "todo")] == [17, 1, 7]


def test_rounds_of_a_long_run_share_cells(console: Service) -> None:
    detail = console.run("heart-disease")
    run = detail.run.model_copy(update={"round": 500, "rounds": 1000})
    strip = summary.progress_strip(detail.model_copy(update={"run": run, "current": None}))
    assert [strip.count(f'"cell {tone}"') for tone in ("ok", "todo")] == [60, 60]
    assert "Rounds 1 to 8: done" in strip


def test_accuracy_comes_before_loss_and_other_metrics(console: Service) -> None:
    detail = console.run("heart-disease")
    extra = detail.metrics[0].model_copy(update={"name": "auc"})
    found = summary.charts(detail.model_copy(update={"metrics": (extra, *detail.metrics)}))
    assert [c.name for c in found] == ["accuracy", "loss", "auc"]
    assert found[0].version == 17 and found[2].change is None


def test_the_tooltip_of_a_metric_shows_its_number_of_examples(console: Service) -> None:
    (accuracy, _) = summary.charts(console.run("heart-disease"))
    assert "Version 9: 0.741 over 720 examples" in accuracy.picture  # 303 + 294 + 123: va was lost


def test_groups_are_shown_with_their_sizes_and_reasons() -> None:
    why = Why.GROUP_LOST(n=2, why=Why.DROPPED(why=Why.CLIENTS_LEFT(n=2, state="keys", needed=3)))
    rows = [AssignmentView(client=f"a{k}", state="working", group=1) for k in range(3)]
    rows += [AssignmentView(client=f"b{k}", state="dropped", reason="no contact for 60 s", group=2) for k in range(1)]
    rows += [AssignmentView(client=f"c{k}", state="dropped", **reason_fields(why), group=2) for k in range(2)]
    rows += [AssignmentView(client=f"d{k}", state="failed" if k else "uploaded", group=3) for k in range(4)]
    round = round_of().model_copy(update={"assignments": tuple(rows)})
    assert summary.groups(round) == [
        ("Group 1: 3 sites", "mute"),
        ("Group 2: dropped: too few sites remained while exchanging keys: 2 of the 3 needed", "bad"),
        ("Group 3: 1 of 4 sites", "warn"),
    ]
    assert summary.cohort(round).needed == 0  # not applicable, because each group has its own minimum
    assert summary.groups(round_of("working", "failed")) == []
