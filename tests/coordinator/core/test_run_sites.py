"""Sites with other code or without training data, and metrics that different sites measured."""

from typing import Any

import pytest
from sqlalchemy import update

from murmur.coordinator.store import tables
from murmur.coordinator.store.results import add_metrics, add_version
from murmur.protocol.data_names import Fingerprint, FoundNames
from murmur.protocol.errors import NotAllowed
from murmur.protocol.messages import Failure, Kind, Poll
from murmur.protocol.omitted import Omitted
from murmur.protocol.site_code import RanCode, RanWith, ScriptWarning
from murmur.web.run.site_warnings import site_warnings

from ..harness import INFO, MASKED, PLAIN, SQLITE_IN_CI, Agent, World, masked_round, plain_round, service

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]

USUAL, OTHER = "a" * 64 + ":Task", "b" * 64 + ":Task"


def report(world: World, **codes: str) -> None:
    """These agents poll with this code."""
    for name, code in codes.items():
        info = INFO.model_copy(update={"code": {"t": code}})
        world.conversation.poll(name, Poll(info=info))


def cohort(world: World, run: str) -> str:
    current = world.store.runs.detail(run).current
    assert current is not None
    return "".join(a.client for a in current.assignments)


@pytest.mark.parametrize(
    ("recipe", "asked", "named", "warnings"),
    [
        ({}, "abcde", {"a": OTHER}, ["other code at a."]),
        ({"task_sha256": "a" * 12}, "bcde", {"a": OTHER}, ["is not aaaaaaaaaaaa: a."]),
        ({"task_options": {"size": 2}}, "abcde", {"a": OTHER}, ["other code at a."]),
    ],
)
def test_a_site_with_other_code_is_named_or_left_out(
    world: World, recipe: dict[str, Any], asked: str, named: dict[str, str], warnings: list[str]
) -> None:
    agents = [world.agent(name) for name in "abcde"]
    report(world, a=OTHER, b=USUAL, c=USUAL, d=USUAL, e=USUAL)
    run = world.start(**PLAIN, **recipe)
    world.tick()
    detail = world.store.runs.detail(run)
    assert (cohort(world, run), detail.run.other_code) == (asked, named)
    assert all(text in warning for text, warning in zip(warnings, site_warnings(detail), strict=True))
    assert agents[1].poll() is not None
    sent = agents[1].assignment.model_dump()
    assert {key: sent[key] for key in ("task_sha256", "task_options") if sent[key]} == recipe


def train_with(world: World, agents: list[Agent], **codes: str) -> None:
    """A plain round in which these sites report the code that they ran."""
    world.tick()
    for agent in agents:
        assert agent.poll() is not None
        if agent.name in codes:
            world.conversation.report_code(agent.name, agent.assignment.id, RanCode(code=codes[agent.name]))
        agent.upload_plain(1.0, 1.0)
    world.tick()


def test_a_version_names_the_code_that_its_sites_ran_in_its_round(world: World, agents: list[Agent]) -> None:
    report(world, **dict.fromkeys("abcd", OTHER))  # polls from before the files changed
    run = world.start(**PLAIN, rounds=3)
    train_with(world, agents, **dict.fromkeys("abcd", USUAL))
    train_with(world, agents, d=OTHER)
    train_with(world, agents, a=OTHER, b=OTHER)

    lineages = [service(world).lineage(run, n) for n in (1, 2, 3)]
    assert [lineage.site_code for lineage in lineages] == [USUAL, USUAL, OTHER]
    assert [lineage.other_site_code for lineage in lineages] == [{}, {"d": OTHER}, {"c": USUAL}]
    assert f"earlier rounds also ran `{'a' * 64}`" in service(world).card(run, 3)


@pytest.mark.parametrize(("model_code", "warns"), [("a" * 64, False), ("b" * 64, True)])
def test_a_first_model_from_other_code_is_named_before_round_1(world: World, agents, model_code, warns) -> None:
    report(world, **dict.fromkeys("abcd", USUAL))
    run = world.start(**PLAIN)
    with world.store.db.write() as t:
        t.execute(update(tables.run).values(code=model_code))
    world.tick()
    shown = " ".join(site_warnings(world.store.runs.detail(run)))
    assert ("other code (aaaaaaaaaaaa) than the first model came from (bbbbbbbbbbbb)" in shown) == warns


def report_names(world: World, agent: Agent, kind: Any, names: str) -> None:
    found = FoundNames(**{kind: Fingerprint.of(kind, names)})
    world.conversation.report_names(agent.name, agent.assignment.id, found)


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("kind", "names", "warning"),
    [
        ("columns", "xyq", "The data at a has other columns than at b, c, d. Unless they are translations"),
        ("classes", "uvw", "The data at a has other classes than at b, c, d. Unless they are translations"),
    ],
)
def test_a_site_with_other_names_is_named_also_after_a_restart(
    world: World, agents: list[Agent], kind: str, names: str, warning: str
) -> None:
    run = world.start(**PLAIN)
    world.tick()
    for agent in agents:
        assert agent.poll() is not None
        report_names(world, agent, kind, names if agent.name == "a" else "xyz")
        world.restart()
    (shown,) = site_warnings(world.store.runs.detail(run))
    assert shown.startswith(warning)

    report_names(world, agents[0], kind, "xyz")
    assert not [*site_warnings(world.store.runs.detail(run))]


@pytest.mark.parametrize(
    ("kind", "names", "why"),
    [
        ("columns", "yxz", "the columns at a are in another order than at b, c, d, which would give a wrong model"),
        ("classes", "yxz", "the classes at a have other numbers than at b, c, d"),
        ("classes", "yz", "the classes at a have other numbers than at b, c, d"),
        ("classes", "wxyz", "the classes at a have other numbers than at b, c, d"),
    ],
)
def test_other_numbers_for_the_same_names_end_the_run(
    world: World, agents: list[Agent], kind: str, names: str, why: str
) -> None:
    run = world.start(**PLAIN)
    world.tick()
    for agent in reversed(agents):
        assert agent.poll() is not None
        report_names(world, agent, kind, names if agent.name == "a" else "xyz")
    view = world.store.runs.view(run)
    assert (view.state, view.version, view.other_names) == ("failed", 0, ()) and view.reason.startswith(why)


def test_a_warning_about_a_script_names_its_line_and_its_sites(world: World, agents: list[Agent]) -> None:
    run = world.start(**PLAIN)
    world.tick()
    for agent in agents[:2]:
        assert agent.poll() is not None
        warning = ScriptWarning(code="OWN_SCALE", place="train.py, line 7")
        world.conversation.report_job(agent.name, agent.assignment.id, RanWith(warnings=(warning,)))
    (shown,) = site_warnings(world.store.runs.detail(run))
    assert shown.startswith("train.py, line 7 at a, b: each site scales") and "murmur.shared" in shown


@pytest.mark.parametrize(
    ("detail", "state"),
    [("The task failed: KeyError (train.py, line 9, in main)", "failed"), ("The task failed: died", "running")],
)
def test_an_error_of_the_code_at_two_sites_is_not_tried_again(
    world: World, agents: list[Agent], detail: str, state: str
) -> None:
    run = world.start(**PLAIN)
    world.tick()
    for agent in agents:
        assert agent.poll() is not None
        failure = Failure(fence=agent.assignment.fence, code="trainer_failed", detail=detail)
        world.conversation.fail(agent.name, agent.assignment.id, failure)
    world.tick()
    assert world.store.runs.view(run).state == state


def test_omitted_examples_are_added_over_sites(world: World, agents: list[Agent]) -> None:
    run = world.start(**PLAIN)
    world.tick()
    for agent, omitted in zip(agents, (Omitted(left_out=10), Omitted(left_out=30, cut=20)), strict=False):
        assert agent.poll() is not None
        for _ in range(2):  # as after a restart of the agent
            world.conversation.report_omitted(agent.name, agent.assignment.id, omitted)
    left_out, cut = site_warnings(world.store.runs.detail(run))
    assert left_out.startswith("Up to about 40 examples were left out at a, b. Run murmur client check")
    assert cut.startswith("Up to about 20 examples were cut at b,")


def test_names_and_code_are_recorded_side_by_side(world: World, agents: list[Agent]) -> None:
    run = world.start(**PLAIN)
    world.tick()
    for agent, names in zip(agents, ("xy", "xz"), strict=False):
        assert agent.poll() is not None
        report_names(world, agent, "columns", names)
    report(world, a=OTHER, b=USUAL, c=USUAL)
    world.store.run_sites.review(run, world.store.runs.recipe(run))
    view = world.store.runs.view(run)
    assert (view.other_code, [difference.sites for difference in view.other_names]) == ({"a": OTHER}, [("b",)])

    with pytest.raises(NotAllowed):
        world.conversation.report_names("c", agents[0].assignment.id, FoundNames())


def test_a_site_without_training_data_returns_for_the_final_evaluation(world: World, agents: list[Agent]) -> None:
    run, external = world.start(**MASKED, rounds=2), agents[3]
    world.tick()
    assert external.poll() is not None
    work = external.assignment
    world.conversation.fail(external.name, work.id, Failure(fence=work.fence, code="no_training_data", detail=""))
    for _ in range(2):
        masked_round(world, agents[:3], [1.0] * 3, [1] * 3)
    masked_round(world, agents, [1.0] * 4, [1] * 4)
    detail = world.store.runs.detail(run)
    assert (detail.run.state, detail.run.test_only, external.assignment.kind) == ("finished", ("d",), Kind.EVALUATE)
    assert [len(r.assignments) for r in detail.rounds] == [4, 3, 4]
    assert [len(m.sites) for m in detail.metrics if m.name == "loss"] == [3, 3, 4]


def measured(world: World, *versions: tuple[str, float], size: int = 0) -> str:
    """A run whose versions have these sites and accuracies."""
    run = world.start(**PLAIN, cohort={"size": size})
    world.now += 1
    with world.store.db.write() as t:
        for n, (sites, value) in enumerate(versions):
            if n:
                add_version(t, {"run": run, "n": n, "sha256": "0" * 64, "bytes": 1, "contributors": []})
            add_metrics(t, run, {n: {"accuracy": (value, 1.0)}}, sites)
    return run


@pytest.mark.parametrize(
    ("versions", "size", "best"),
    [
        ([("abcd", 0.5), ("abcd", 0.8), ("abc", 0.9)], 0, 1),  # the hardest site is lost at the end
        ([("abcd", 0.5), ("abcd", 0.8), ("abc", 0.9)], 4, 1),
        ([("abcd", 0.5), ("abc", 0.9), ("abcd", 0.7), ("abcd", 0.8)], 0, 3),  # it comes back
        ([("abcd", 0.5), ("abcd", 0.95), ("abc", 0.8), ("abc", 0.9)], 0, 3),  # it is lost for most of the run
        ([("abcd", 0.5), ("abc", 0.4)], 0, 1),
        ([("abc", 0.5), ("bcd", 0.9), ("abd", 0.8), ("abd", 0.7)], 3, 1),  # samples
        ([("", 0.5), ("", 0.9), ("abc", 0.8)], 0, 1),  # an earlier release began the run
    ],
)
def test_only_versions_of_the_same_sites_compete(world: World, versions: Any, size: int, best: int) -> None:
    assert world.store.runs.view(measured(world, *versions, size=size)).best["accuracy"].version == best


def test_a_run_without_a_site_is_not_the_best_of_its_model(world: World) -> None:
    complete, _, newest = (measured(world, one) for one in (("abcd", 0.8), ("abc", 0.9), ("abc", 0.85)))
    best = world.store.runs.best_of(world.store.runs.view(newest))
    assert best is not None and (best.run, best.value, best.not_compared) == (complete, 0.8, 2)


def test_early_stopping_counts_only_versions_of_the_same_sites(world: World, agents: list[Agent]) -> None:
    """The loss is always 2. A site joins for version 2, which therefore says nothing about versions 0 and 1."""
    run = world.start(**PLAIN, rounds=10, metrics=["loss"], stop={"patience": 2})
    plain_round(world, agents, [1.0] * 4, [1] * 4)
    agents.append(world.agent("e"))
    plain_round(world, agents[:4], [1.0] * 4, [1] * 4)  # its cohort was chosen before
    for _ in range(10):
        if world.store.runs.view(run).over:
            break
        plain_round(world, agents, [1.0] * 5, [1] * 5)
    assert world.store.runs.view(run).reason == "no better loss in 2 rounds: 2 at version 2"
