"""Rounds that close without their slow sites, and later rounds that have their updates."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from murmur.clients.settings import SitePolicy
from murmur.coordinator.service.agents import heartbeats_of
from murmur.privacy import bodies
from murmur.privacy.verification import verify
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.errors import OperatorError, PrivacyRefusal, TooLate
from murmur.protocol.messages import Failure, Kind, Poll, Progress, Step, StepKind, UploadOffer
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.recipe import parse_recipe
from murmur.web.run.late_sites import late_lines, slow_site_warnings
from murmur.web.run.participation import left_out, participation_table
from murmur.web.run.site_warnings import site_warnings
from murmur.web.run.summary import waits_for

from ..harness import (
    INFO,
    MODEL,
    PLAIN,
    SQLITE_IN_CI,
    Agent,
    World,
    masked_up_to,
    plain_file,
    service,
    start,
)
from ..members import Member

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]

FAST_S = 10.0
GRACE_S = 5.0


@pytest.fixture
def sites(world: World) -> list[Agent]:
    return [world.agent(name) for name in "abcds"]


def begin(world: World, max_late: int = 3, cohort: dict[str, Any] | None = None, **settings: Any) -> str:
    cohort = {"max_late": max_late, "patience_s": 1000} | (cohort or {})
    return start(world, **{"rounds": 20, "cohort": cohort} | settings)


def pass_time(world: World, sites: Sequence[Agent], seconds: float) -> None:
    """Let the clock advance while the sites stay online."""
    world.now += seconds
    for site in sites:
        seen, _ = heartbeats_of(site.name, Poll(info=INFO))
        world.store.heartbeats.note([seen], [])
    world.tick()


def plain_round(world: World, sites: Sequence[Agent], *, slow: str = "") -> None:
    """Let these sites take a round, all but the slow ones deliver, and the grace time pass."""
    world.tick()
    for site in sites:
        assert site.poll(busy=site.work is not None) is not None, site.name
    pass_time(world, sites, FAST_S)
    for site in sites:
        if site.name not in slow:
            site.upload_plain(1.0, 10)
    pass_time(world, sites, GRACE_S if slow else 0.0)


def finish_training(site: Agent) -> None:
    work = site.assignment
    site.world.conversation.progress(site.name, work.id, work.fence, Progress(phase="trained"))


def outcome(world: World, run: str, n: int, site: str = "s") -> Reason:
    return next(part.why for part in world.store.runs.round(run, n).assignments if part.client == site)


def contributors(world: World, run: str) -> list[str]:
    return ["".join(version.who) for version in reversed(world.store.runs.versions(run))][1:]


def test_a_round_closes_after_half_as_long_again_and_the_slow_site_joins_a_later_one(world: World, sites: list[Agent]):
    *fast, slow = sites
    run = begin(world, **PLAIN)
    world.tick()
    for site in sites:
        site.poll()
    pass_time(world, sites, FAST_S)
    for site in fast:
        site.upload_plain(1.0, 10)
    pass_time(world, sites, GRACE_S - 0.1)
    assert world.state(run) == "collecting" and slow.step() is None

    pass_time(world, sites, 0.1)
    assert slow.step().kind is StepKind.LATE and slow.step() is None
    assert not world.conversation.work("s", [slow.assignment.id]).void
    assert [*late_lines(world.store.runs.detail(run))] == ["s is 1 round late with its update of round 1."]

    world.restart()
    first_work = slow.assignment
    finish_training(slow)  # round 2 has begun without it
    plain_round(world, fast)
    plain_round(world, sites)
    assert slow.assignment.round == 3
    assert slow.assignment.late["s"].model_dump() == {"age": 2, "computation": first_work.computation_sha256()}

    plain_round(world, sites)
    assert not slow.assignment.late
    assert contributors(world, run) == ["abcd", "abcd", "abcds", "abcds"]
    assert outcome(world, run, 1) == Why.COUNTED_LATE(n=3)

    detail = world.store.runs.detail(run)
    assert ["".join(point.sites) for point in detail.metrics if point.name == "loss"] == ["abcd"] * 3 + ["abcds"]
    assert [*late_lines(detail)] == [
        "Since round 1, 1 update of s counted late, by at most 2 rounds.",
        "Most versions, and the best, were measured without s. The final evaluation asks all sites.",
    ]
    assert not [*site_warnings(detail)]
    assert left_out(detail) == {1: {"s"}, 2: {"s"}, 3: {"s"}, 4: set()}
    assert participation_table(detail).rows[-1].missed == "round 2: still training"


def test_an_update_beyond_the_age_is_dropped_and_a_higher_limit_keeps_it(world: World, sites: list[Agent]):
    *fast, slow = sites
    for max_late, expected in ((1, Why.UPDATE_TOO_OLD(n=1)), (2, Why.COUNTED_LATE(n=3))):
        run = begin(world, max_late, **PLAIN)
        plain_round(world, sites, slow="s")
        finish_training(slow)
        plain_round(world, fast)
        plain_round(world, sites)
        assert outcome(world, run, 1) == expected
        assert bool(slow.assignment.late) == (max_late == 2)
        warnings = [*slow_site_warnings(world.store.runs.detail(run))]
        assert ["higher cohort.max_late" in warning for warning in warnings] == [True] * (max_late == 1)
        world.store.runs.stop(run, by="ada")


def test_a_masked_round_with_too_few_fast_sites_waits_and_says_why(world: World, sites: list[Agent]):
    run = begin(world)
    masked_up_to(world, sites, "advert", "share")
    pass_time(world, sites, FAST_S)
    for site in sites[:3]:
        site.upload_masked(1.0, 10)
    pass_time(world, sites, 10 * GRACE_S)
    assert waits_for(world.store.runs.detail(run).current) == Why.TOO_FEW_FAST(n=3, needed=4, clients="d, s")

    sites[3].upload_masked(1.0, 10)
    pass_time(world, sites, 10 * GRACE_S)
    assert world.state(run) == "agreeing"


def test_late_updates_do_not_count_towards_the_minimum(world: World, sites: list[Agent]):
    *fast, slow = sites
    run = begin(world, cohort={"min": 4}, **PLAIN)
    plain_round(world, sites, slow="s")
    finish_training(slow)
    plain_round(world, fast)
    plain_round(world, sites, slow="d")
    assert world.store.runs.detail(run).current.why == Why.TOO_FEW_FAST(n=3, needed=4, clients="d")


def test_an_upload_in_progress_is_waited_for(world: World, sites: list[Agent]):
    run = begin(world, **PLAIN)
    world.tick()
    slow = sites[-1]
    work = slow.poll()
    size = len(plain_file(MODEL.update(), 0))
    world.conversation.offer_upload("s", work.id, UploadOffer(fence=work.fence, sha256="0" * 64, size=size))
    plain_round(world, sites[:-1], slow="s")
    assert world.state(run) == "collecting" and slow.step() is None


def test_a_restarted_agent_and_a_failure_end_the_late_work(world: World, sites: list[Agent]):
    *fast, slow = sites
    run = begin(world, **PLAIN)
    plain_round(world, sites, slow="s")
    assert slow.poll() is None
    assert outcome(world, run, 1) == Why.LATE_UPDATE_LOST()

    plain_round(world, fast)
    plain_round(world, sites, slow="s")
    failure = Failure(fence=slow.assignment.fence, code="client_error", detail="ValueError")
    world.conversation.fail("s", slow.assignment.id, failure)
    assert outcome(world, run, 3) == "client_error: ValueError"
    assert world.store.assignments.held("s") == {}


def test_a_round_that_needs_the_late_site_lets_it_start_again(world: World, sites: list[Agent]):
    run = begin(world, cohort={"min": 4}, **PLAIN)
    plain_round(world, sites, slow="s")
    service(world).suspend("a", "ada")
    plain_round(world, sites[1:])
    assert contributors(world, run) == ["abcd", "bcds"]
    assert outcome(world, run, 1) == Why.LATE_UPDATE_UNUSED()


def test_a_sample_gets_the_late_update_in_addition(world: World, sites: list[Agent]):
    run = begin(world, cohort={"size": 4}, **PLAIN)

    def asked() -> list[Agent]:
        world.tick()
        names = {part.client for part in world.store.runs.detail(run).current.assignments}
        return [site for site in sites if site.name in names]

    slow = asked()[0]
    plain_round(world, asked(), slow=slow.name)
    finish_training(slow)
    plain_round(world, asked())
    assert asked() == sites


@pytest.mark.parametrize("is_stopped", [False, True], ids=["final evaluation", "stop"])
def test_late_work_ends_with_the_training(world: World, sites: list[Agent], is_stopped: bool):
    slow = sites[-1]
    run = begin(world, rounds=2 if is_stopped else 1, **PLAIN)
    plain_round(world, sites, slow="s")
    work = slow.assignment
    if is_stopped:
        world.store.runs.stop(run, by="ada")
    else:
        assert slow.poll(busy=True).kind is Kind.EVALUATE
    with pytest.raises(TooLate, match="no later round used it"):
        world.conversation.progress("s", work.id, work.fence, Progress(phase="training"))


def test_a_late_site_counts_as_online_without_another_poll(world: World, sites: list[Agent]):
    """A real agent's poll stays open for 20 s, which may be several rounds."""
    run = begin(world, rounds=1, **PLAIN)
    world.tick()
    for site in sites:
        site.poll()
    for site in sites[:-1]:
        site.upload_plain(1.0, 10)
    world.tick(GRACE_S)
    final_evaluation = world.store.runs.detail(run).current
    assert (final_evaluation.kind, len(final_evaluation.assignments)) == ("evaluate", 5)


def test_late_work_outlasts_a_shutdown_but_not_a_stop(world: World, sites: list[Agent]):
    run = begin(world, **PLAIN)
    plain_round(world, sites, slow="s")
    world.store.sites.report("s", Availability(site=Wait(code="shut_down")))
    assert outcome(world, run, 1) == Why.STILL_TRAINING()
    world.store.sites.report("s", Availability(site=Wait(code="stopped")))
    assert outcome(world, run, 1) == Why.STOPPED_BY_STAFF()


def test_a_late_update_is_shown_as_counted_although_its_agent_has_left(world: World, sites: list[Agent]):
    *fast, slow = sites
    run = begin(world, **PLAIN)
    plain_round(world, sites, slow="s")
    finish_training(slow)
    plain_round(world, fast)
    world.tick()
    slow.poll(busy=True)
    slow.upload_plain(1.0, 10)
    world.store.sites.report("s", Availability(site=Wait(code="shut_down")))
    plain_round(world, fast)
    assert (contributors(world, run)[-1], outcome(world, run, 1)) == ("abcds", Why.COUNTED_LATE(n=3))


def test_a_site_that_over_selection_drops_is_not_asked_to_sign_the_sum(world: World, sites: list[Agent]):
    *fast, slow = sites
    run = begin(world, 0, cohort={"size": 4, "over_select": 1.25})
    masked_up_to(world, sites, "advert", "share")
    assert slow.step().kind is StepKind.INBOX
    for site in fast:
        site.upload_masked(1.0, 10)
    for stage in ("agree", "reveal"):
        world.tick()
        assert slow.step() is None
        for site in fast:
            getattr(site, stage)()
    world.tick()
    assert (slow.step().kind, outcome(world, run, 1)) == (StepKind.GONE, Why.LATE())


def test_a_run_that_keeps_dropping_a_site_suggests_the_setting(world: World, sites: list[Agent]):
    run = begin(world, 0, cohort={"size": 4, "over_select": 1.25}, **PLAIN)
    for _ in range(3):
        assert not [*slow_site_warnings(world.store.runs.detail(run))]
        plain_round(world, sites, slow="s")
    (warning,) = slow_site_warnings(world.store.runs.detail(run))
    assert "without s," in warning and "cohort.max_late = 10 and cohort.over_select = 1" in warning


def test_a_repeated_recipe_gets_a_new_seed(world: World, sites: list[Agent]):
    first = begin(world, 0, seed=7)
    second = begin(world, seed=7)
    seed = world.store.runs.recipe(second).seed
    assert world.store.runs.recipe(first).seed == 7 != seed
    assert world.store.runs.view(second).why_model_replaced == Why.NEW_SEED(seed=seed)


class TestSecrecy:
    """The sites run the real code of masked rounds, with their journals."""

    @pytest.fixture
    def members(self, world: World, sites: list[Agent], tmp_path: Path) -> list[Member]:
        """The sites at the start of round 3, which asks for the update that s has trained for round 1."""
        members = [Member(site, tmp_path / site.name) for site in sites]
        self.run = begin(world)
        self.play(world, members, slow="s")
        finish_training(sites[-1])
        self.play(world, members[:-1])
        return members

    def play(self, world: World, members: list[Member], *, slow: str = "") -> None:
        world.tick()
        for member in members:
            member.start(busy=member.agent.work is not None)
        for step in range(4):  # roster, inbox, survivors, reveal
            pass_time(world, [member.agent for member in members], GRACE_S)
            for member in members:
                if step == 0 or member.agent.name not in slow:
                    member.go_on()
        world.tick()

    def test_the_signed_manifest_names_the_late_update(self, world: World, members: list[Member]):
        self.play(world, members)
        assert contributors(world, self.run) == ["abcd", "abcd", "abcds"]
        assert members[0].agent.assignment.secure.total_weight == 0  # the late update may weigh anything

        manifests = {f"{n}": world.store.manifests.text(self.run, n) for n in (1, 2, 3)}
        assert verify(manifests).ok
        other_age = manifests["3"].replace('"age":2', '"age":1')
        assert other_age != manifests["3"] and not verify(manifests | {"3": other_age}).ok

    def test_no_second_sum_differs_only_by_a_late_update(self, world: World, members: list[Member]):
        self.play(world, members)
        work = members[0].agent.assignment
        late = work.late["s"]
        journal = members[0].memory
        journal.check_sum(work, "abcds")

        other_updates = [late.model_copy(update=change) for change in ({"age": 1}, {"computation": "0" * 64})]
        for where in ({"attempt": 2}, {"run": "other", "round": 9}):
            variants = [("abcd", work.late), ("abcds", {}), *(("abcds", {"s": other}) for other in other_updates)]
            for clients, updates in variants:
                with pytest.raises(PrivacyRefusal, match="already summed"):
                    journal.check_sum(work.model_copy(update=where | {"late": updates}), clients)

    @pytest.mark.parametrize(("summed", "colluders", "needed"), [("abs", 0, 3), ("abcs", 2, 4)])
    def test_late_updates_hide_nobody(self, members: list[Member], summed: str, colluders: int, needed: int):
        member = members[0]
        member.start()
        member.part._masking = SitePolicy(colluders=colluders).masking
        survivors = bodies.dump("survivors", {"session": "0" * 64, "shared": "0" * 64, "survivors": [*summed]})
        with pytest.raises(PrivacyRefusal, match=f"a sum of {needed - 1} updates .* requires {needed}"):
            member.part.answer(Step(kind=StepKind.SURVIVORS, body=survivors))

    def test_a_strict_site_refuses_the_version_before_a_late_update(self, world: World, members: list[Member]):
        self.play(world, members)
        world.store.runs.stop(self.run, by="ada")
        members[0].require_waiting()
        newest, before, *_ = world.store.runs.versions(self.run)
        recipe = parse_recipe({"name": "t", "task": "t", "seed": 5})
        with pytest.raises(OperatorError, match=r"could reveal s, .* from new random weights"):
            service(world).start_run(recipe, before.sha256, by="ada")
        service(world).start_run(recipe, newest.sha256, by="ada")

    def test_the_repetition_of_a_sum_waits_for_its_late_site(
        self, world: World, members: list[Member], monkeypatch: pytest.MonkeyPatch
    ):
        def fail_while_the_site_is_away(*_: Any) -> None:
            service(world).suspend("s", "ada")
            raise ValueError

        monkeypatch.setattr("tests.coordinator.harness.aggregate", fail_while_the_site_is_away)
        self.play(world, members)
        monkeypatch.undo()
        world.tick()
        assert world.store.runs.detail(self.run).current.why == Why.REPEATERS_OFFLINE(clients="s")

        service(world).suspend("s", "ada", suspended=False)
        world.tick()
        assert "s" in members[0].agent.poll().late

    def test_a_lost_late_update_makes_the_repetition_of_its_sum_impossible(
        self, world: World, members: list[Member], monkeypatch: pytest.MonkeyPatch
    ):
        monkeypatch.setattr("tests.coordinator.harness.aggregate", lambda *_: 1 / 0)
        self.play(world, members)
        monkeypatch.undo()
        world.tick()
        slow = members[-1].agent
        second = slow.poll()  # without the late work, as after a restart
        assert second.attempt == 2 and "s" in second.late
        failure = Failure(fence=second.fence, code="peer_error", detail=Why.LATE_UPDATE_LOST())
        world.conversation.fail("s", second.id, failure)
        for member in members[:-1]:
            member.start()
        for _ in range(2):
            world.tick()
            for member in members[:-1]:
                member.go_on()
        world.tick()

        why = world.store.runs.detail(self.run).current.why
        remedy = Why.CONTINUE_FROM(version=f"{self.run}@2")
        assert why == Why.NO_SUM_ACCEPTED(run=self.run, clients="s", what=remedy)
