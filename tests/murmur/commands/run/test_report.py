"""Following a run to its end, and output of runs and versions on a terminal."""

import io
import warnings
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from rich.console import Console

from murmur import client as client_module
from murmur.client import Client
from murmur.commands.run.remarks import NewRemarks
from murmur.protocol.errors import NotFound, OperatorError, Unavailable
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import (
    AssignmentView,
    EventView,
    MetricPoint,
    Missing,
    PrivacyView,
    RoundView,
    RunDetail,
    RunView,
    SimulationView,
    VersionView,
    WorldRound,
)
from murmur.protocol.views.registry import AliasView
from murmur.protocol.views.runs import NameDifference, SiteWarning

from ....command import murmur
from ...views import AT, detail_of, view

with warnings.catch_warnings():  # typer triggers a deprecation warning of newer click versions
    warnings.simplefilter("ignore", DeprecationWarning)
    from murmur.commands.run import report as runs
    from murmur.commands.run import watch as watching

FULL = "the disk is full: [2 GB] are needed"


def event(id: int, kind: str, **data: Any) -> EventView:
    return EventView(id=id, at=AT, run="r", kind=kind, data=data)


def version(n: int, run: str = "r", **values: Any) -> VersionView:
    given = {"run": run, "run_name": run, "n": n, "sha256": f"{n}{run}".ljust(64, "0"), "bytes": 10, "parent": None}
    return VersionView.model_validate(given | {"contributors": 0, "created_at": AT} | values)


class Scripted(Client):
    """A coordinator whose event stream is interrupted wherever its script has an error."""

    def __init__(self, *script: EventView | Exception, versions: tuple[VersionView, ...] = ()) -> None:
        self.script, self.known = list(script), versions
        self.asked: list[int] = []
        self.listed: list[str | None] = []

    def _stream(self, run: str, after: int, until: float | None = None) -> Iterator[EventView]:
        self.asked.append(after)
        while self.script:
            said = self.script.pop(0)
            if isinstance(said, Exception):
                raise said
            yield said

    def runs(self, **_: str) -> list[RunView]:
        return []

    def run(self, run: str, **_: object) -> Any:
        values = ((0, "loss", 0.7), (1, "train_loss", 0.61234), (1, "loss", 0.5), (2, "loss", 0.4))
        metrics = tuple(MetricPoint(version=n, name=name, value=value, count=9) for n, name, value in values)
        return RunDetail(run=view(), current=None, metrics=metrics)

    def aliases(self, model: str | None = None) -> list[AliasView]:
        return []

    def versions(self, run: str | None = None, **_: object) -> list[VersionView]:
        self.listed.append(run)
        return [v for v in self.known if run in (None, v.run)]


STORY = (
    event(1, "run", state="running", by="ada", name="r"),
    event(2, "phase", round=1, attempt=1, state="selecting"),
    event(3, "phase", round=1, attempt=1, state="selecting", **reason_fields(Why.TOO_FEW_ONLINE(n=2, needed=3))),
    event(4, "run", state="paused", by="ada", **reason_fields(Why.PAUSED_BY(by="ada"))),
    event(5, "run", state="running", by="bob"),
    event(6, "run", state="paused", by="coordinator", reason=FULL),
    event(7, "run", state="running", by="coordinator"),
    event(8, "client", client="va", state="dropped", round=1, attempt=1, reason="no contact for 60 s"),
    event(9, "phase", round=1, attempt=1, state="committed"),
    event(10, "phase", round=3, attempt=1, state="selecting", **reason_fields(Why.TOO_FEW_ONLINE(n=2, needed=3))),
    event(11, "phase", round=3, attempt=1, state="committed"),
    event(12, "run", state="finished"),
    event(13, "run", state="running", by="nobody"),
)


def test_a_pause_does_not_end_what_follows_a_run_and_its_end_does():
    assert [e.id for e in Scripted(*STORY).watch("r")] == list(range(1, 13))


@pytest.mark.parametrize("lost", [httpx.ReadError("reset"), Unavailable("recovering")])
def test_a_lost_stream_is_taken_up_again_where_it_broke_after_a_moment(
    monkeypatch: pytest.MonkeyPatch, lost: Exception
):
    waited: list[float] = []
    monkeypatch.setattr(client_module.time, "sleep", waited.append)
    coordinator = Scripted(*STORY[:4], lost, lost, *STORY[4:])
    assert [e.id for e in coordinator.watch("r")] == list(range(1, 13))
    assert coordinator.asked == [0, 4, 4] and waited == [client_module.AGAIN_S] * 2


def test_a_round_is_printed_when_it_commits():
    screen = Console(file=io.StringIO(), width=60, highlight=False)
    script = Scripted(event(1, "phase", round=1, attempt=1, state="committed"), event(2, "run", state="stopped"))
    events = watching.follow(script, RunDetail(run=view(), current=None), screen)
    next(events)
    assert screen.file.getvalue().splitlines()[-1] == "round 1 of 2 committed  train_loss 0.6123"
    events.close()


def test_pauses_and_waiting_are_printed():
    screen = Console(file=io.StringIO(), width=60, highlight=False)
    states = [state for _, state in watching.follow(Scripted(*STORY), RunDetail(run=view(), current=None), screen)]
    assert states[3:7] == ["paused", "running", "paused", "running"] and states[-1] == "finished"
    assert screen.file.getvalue().splitlines() == [
        "round 1 waits: 2 sites are online, 3 are needed",
        "paused by ada",
        "resumed by bob",
        f"paused: {FULL}",
        "resumed by the coordinator",
        "va: no contact for 60 s",
        "before training  loss 0.7",
        "round 1 of 2 committed  train_loss 0.6123",
        "final evaluation waits: 2 sites are online, 3 are needed",
        "after round 2: loss 0.4",
        "final evaluation done",
    ]


@pytest.mark.parametrize(
    ("state", "reason", "said"),
    [
        ("running", "", "running"),
        ("paused", Why.PAUSED_BY(by="ada"), "paused by ada"),
        ("paused", FULL, f"paused: {FULL}"),
        ("stopped", Why.STOPPED_BY(by="ada"), "stopped by ada"),
        ("failed", "2 clients left", "failed: 2 clients left"),
        (
            "failed",
            Why.CLIENTS_LEFT(n=2, state="keys", needed=3),
            "failed: too few sites remained while exchanging keys: 2 of the 3 needed",
        ),
    ],
)
def test_a_state_is_printed_with_its_reason(state: str, reason: str, said: str):
    assert watching.describe_run_state(view(state, **reason_fields(reason))) == said


def test_a_version_is_shown_with_who_is_in_it_and_who_is_missing(capsys: pytest.CaptureFixture[str]):
    missing = (Missing(client="va", reason="no contact for 60 s"),)
    runs.show_version(version(2, contributors=2, who=("bay", "st-mary"), missing=missing, metrics={"loss": 0.25}))
    said = capsys.readouterr().out
    assert "r@2  10 bytes, loss 0.25, made 2026-03-02 09:00:00 UTC" in said
    assert "version 2 has updates of 2 of 3 clients: bay, st-mary" in said
    assert said.splitlines()[-1].split(maxsplit=1) == ["va", "no contact for 60 s"]


def test_a_whole_cohort_has_no_table_of_the_missing(capsys: pytest.CaptureFixture[str]):
    runs.show_contributors(version(1, contributors=1, who=("bay",)))
    runs.show_contributors(version(0))
    assert capsys.readouterr().out == (
        "version 1 has updates of 1 of 1 clients: bay\nversion 0 is the initial model, without clients\n"
    )


def test_a_version_is_found_by_run_number_and_hash_with_who_is_in_it():
    coordinator = Scripted(versions=(version(1), version(0), version(7, "other", sha256="7abc" * 16)))
    assert runs.find_version(coordinator, "r@0").n == 0
    assert runs.find_version(coordinator, "r").n == 1
    assert coordinator.listed == ["r", "r"]  # lists one run, to get its names
    assert runs.find_version(coordinator, "7abc7abc").run == "other"
    assert coordinator.listed[-1] == "other"
    for unknown in ("r@9", "nobody", "nobody@1", "7abc7a", "r@production"):
        with pytest.raises(NotFound):
            runs.find_version(coordinator, unknown)


def test_a_private_run_is_shown_with_the_assumptions_of_its_epsilon(capsys: pytest.CaptureFixture[str]):
    spent = PrivacyView(
        value=4.3771,
        delta=1e-5,
        unit="client",
        accountant="pld",
        assumptions=("the coordinator is trusted", "[nothing] else"),
        budget=5.0,
        spent=3,
        meaning="Client-level: little is learned.",
    )
    runs.show(RunDetail(run=view(privacy=spent), current=None), version(0))
    said = capsys.readouterr().out
    assert "epsilon 4.38 at delta 1e-05, client-level, by PLD, budget 5, spent by 3 sums" in said
    assert "Client-level: little is learned." in said
    assert "assumed: the coordinator is trusted; [nothing] else" in said
    runs.show(RunDetail(run=view(), current=None), version(0))
    assert "epsilon" not in capsys.readouterr().out


def test_a_simulated_run_shows_its_simulated_time_and_how_to_resume_it(capsys: pytest.CaptureFixture[str]):
    why = Why.INTERRUPTED(what=Why.KILLED(), run="r")
    virtual = SimulationView(clients=3, backend="vectorized", secure="off")
    run = view("paused", **reason_fields(why), paused_by="ada", simulation=virtual)
    late = AssignmentView(client="bay", state="dropped", **reason_fields(Why.LATE()))
    lost = AssignmentView(client="va", state="dropped", **reason_fields(Why.LEFT()))
    lived = WorldRound(begins_s=0, ends_s=90, down_bytes=3000, up_bytes=1000)
    given = {"n": 1, "kind": "train", "attempt": 1, "state": "committed", "opened_at": AT, "closed_at": AT}
    done = RoundView.model_validate(given | {"assignments": (late, lost), "world": lived})
    runs.show(RunDetail(run=run, current=None, rounds=(done,)), version(0))
    said = capsys.readouterr().out
    assert f"r  fedavg, masked, simulated, round 1 of 2, {why}" in said
    assert "simulated: 3 virtual clients, vectorized" in said
    assert "1 min 30 s of simulated time, 3.0 kB to the clients, 1.0 kB from them" in said
    row = runs._simulated_round_cells(done)  # pyright: ignore[reportPrivateUsage]: the table itself breaks where a terminal is narrow
    assert row == ("1 min 30 s", "1 min 30 s", 1, 1)


def test_a_run_names_each_site_of_its_round_with_device_and_last_step(capsys: pytest.CaptureFixture[str]):
    step_at = datetime.now(UTC) - timedelta(hours=3)
    training = {"state": "working", "phase": "training", "phases": [{"name": "training", "at": step_at}]}
    sites = [
        training | {"client": "bay", "step": 31, "steps": 100, "step_at": step_at, "device": "gpu"},
        training | {"client": "va"},
    ]
    given = {"n": 2, "kind": "train", "attempt": 1, "state": "collecting", "opened_at": AT, "closed_at": None}
    current = RoundView.model_validate(given | {"assignments": sites})
    runs.show(RunDetail(run=view("running"), current=current), version(0))
    printed = " ".join(capsys.readouterr().out.split())
    assert "bay Training, 31 of 100 GPU, last step 3 h ago va Training no step counted in 3 h" in printed


def shown(detail: RunDetail) -> list[str]:
    screen = Console(file=io.StringIO(), width=100, highlight=False)
    screen.print(watching.board(detail, AT + timedelta(seconds=20)))
    return [line.rstrip() for line in screen.file.getvalue().splitlines()]


def paced(detail: RunDetail) -> RunDetail:
    """The run with two rounds that ended 5 s apart, the second one just now, and a start long before."""
    assert detail.current is not None
    ends = (AT + timedelta(seconds=15), AT + timedelta(seconds=20))
    rounds = [detail.current.model_copy(update={"state": "committed", "closed_at": end}) for end in ends]
    return detail.model_copy(update={"rounds": rounds})


def test_the_board_shows_rounds_time_left_metric_and_each_client():
    lines = shown(detail_of())
    assert lines[0] == "r  fedavg, masked, running"
    assert "1 of 4 rounds" in lines[1] and "left" not in lines[1]  # the first round says little about the pace
    assert "2 of 4 rounds  about 0:00:10 left" in shown(paced(detail_of(round=2)))[1]
    assert lines[2] == "accuracy 1 after round 2  ▁▅█"  # 0.75 lies at 3.5 of 7: half to even
    assert lines[3].startswith("bay") and "Training, 3 of 12" in lines[3]
    assert lines[4].startswith("[va]") and "Dropped out" in lines[4]
    over = shown(detail_of(state="finished", round=4))
    assert len(over) == 3 and "left" not in over[1]


def analysis(kind: str, limit: int, family: str = "", **values: Any) -> RunDetail:
    strategy = {"name": f"study.{kind}", "options": {"family": family}}
    recipe = Recipe.model_validate({"name": "r", "task": "t", "metrics": [], "strategy": strategy})
    return detail_of(recipe=recipe, rounds=limit, **values)


@pytest.mark.parametrize(
    ("detail", "progress", "left"),
    [
        (analysis("regression", 72, "logistic", round=2), "2 of about 9 rounds", "0:00:35"),
        (analysis("regression", 72, "linear", round=2), "2 of about 5 rounds", "0:00:15"),
        (analysis("regression", 72, "cox", round=10), "10 of about 11 rounds", "0:00:05"),
        (analysis("survival", 31, round=2), "2 of about 3 rounds", "0:00:05"),
    ],
)
def test_the_time_left_of_an_analysis_follows_from_its_usual_rounds(detail: RunDetail, progress: str, left: str):
    assert f"{progress}  about {left} left" in shown(paced(detail))[1]


def test_a_finished_analysis_has_a_full_bar_and_no_limit():
    bar = "━" * watching.BAR_WIDTH
    assert shown(analysis("regression", 72, "logistic", state="finished", round=7))[1] == f"{bar}  7 rounds"


def test_the_final_evaluation_shows_no_remaining_time_and_no_training():
    detail = detail_of(round=4)
    assert detail.current is not None
    lines = shown(detail.model_copy(update={"current": detail.current.model_copy(update={"kind": "evaluate"})}))
    assert "final evaluation: collecting" in lines[1] and "left" not in lines[1]
    assert "Measuring" in lines[3] and "Training" not in lines[3]


def test_the_board_that_stays_shows_how_the_run_ended(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(watching, "REFRESH_INTERVAL_S", 60)  # no other request between the last event and the end
    coordinator = Scripted(*STORY)
    monkeypatch.setattr(coordinator, "run", lambda _, **options: detail_of(state="finished", round=4))
    screen = Console(file=io.StringIO(), width=100, highlight=False, force_terminal=True)
    for _ in watching.follow(coordinator, detail_of(), screen):
        pass
    last = screen.file.getvalue().rpartition("fedavg, masked, ")[2]
    assert last.startswith("finished") and "4 of 4 rounds" in last


def test_watching_warns_once_about_other_columns_and_about_a_script(capsys: pytest.CaptureFixture[str]):
    difference = NameDifference(kind="columns", relation="other", sites=("va",), usual_sites=("a", "b"))
    warning = SiteWarning(code="NO_AVERAGING", place="train.py, line 3", sites=("va",))
    remarks = NewRemarks(detail_of().run, compares_sites=True)
    for _ in range(2):
        remarks.print(detail_of(other_names=(difference,), script_warnings=(warning,), round=1).run)
    printed = capsys.readouterr().err
    assert printed.count("The data at va has other columns") == printed.count("train.py, line 3 at va: Lightning") == 1


def test_following_ends_when_its_time_is_over(monkeypatch: pytest.MonkeyPatch):
    now = iter([0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0])
    monkeypatch.setattr(client_module.time, "monotonic", lambda: next(now))
    monkeypatch.setattr(client_module.time, "sleep", lambda _: None)
    seen: list[int] = []
    with pytest.raises(TimeoutError, match="has not ended after 3 s"):
        for event in Scripted(*STORY).watch("r", timeout_s=3):
            seen.append(event.id)
    assert seen == [1, 2, 3]


def test_watching_and_listing_a_failed_run_name_its_first_cause(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    detail = detail_of(state="failed", reason="0 clients left", cause=Missing(client="va", reason="out of memory"))
    client = Mock(Client, run=Mock(return_value=detail), watch=Mock(return_value=()))
    client.run_page.return_value = Mock(runs=[detail.run], after="")
    assert watching.watch(client, "r", as_json=False) == 1
    assert capsys.readouterr().out.startswith("First failure at va: out of memory.\n")
    monkeypatch.setattr("murmur.commands.run.group.connected", lambda data: nullcontext(client))
    assert murmur("run", "list").out.endswith("r: First failure at va: out of memory.\n")


def test_a_name_never_means_the_untrained_model_of_an_unfinished_run(monkeypatch: pytest.MonkeyPatch):
    coordinator = Scripted(versions=(version(0, "r-new"), version(2, "r-old")))
    listed = [view("stopped", id="r-new", version=0), view("finished", id="r-old", version=2)]
    monkeypatch.setattr(coordinator, "runs", lambda **_: listed)
    assert runs.find_version(coordinator, "r").run == "r-old"
    assert runs.find_version(coordinator, "r-new").n == 0
    listed.pop()
    with pytest.raises(OperatorError, match=r"no run of 'r' has trained a model.*r-new@0"):
        runs.find_version(coordinator, "r")


def test_a_listed_run_names_the_earlier_version_that_it_has_ended_with(monkeypatch: pytest.MonkeyPatch):
    client = Mock(Client)
    monkeypatch.setattr("murmur.commands.run.group.connected", lambda data: nullcontext(client))

    def listed(**values: Any) -> str:
        client.run_page.return_value = Mock(runs=[view("finished", round=4, rounds=4, version=4, **values)], after="")
        return " ".join(murmur("run", "list").out.split())

    assert "4/4, keeps 2" in listed(ends_with=2)
    assert "keeps" not in listed()
