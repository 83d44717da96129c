"""Which sites an evaluation asks, what it refuses, and where its results appear."""

from typing import Any

import pytest
from sqlalchemy import update

from murmur.coordinator.core.algorithms import Algorithms, begin
from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.coordinator.store.results import add_metrics
from murmur.coordinator.store.run_steps import end_run
from murmur.coordinator.store.tables import evaluation
from murmur.protocol.errors import Conflict, NotFound, OperatorError
from murmur.protocol.evaluation.question import Request
from murmur.protocol.evaluation.results import Estimate, Findings, Scores
from murmur.protocol.messages import Poll
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.web.paper.evaluation import evaluation_section, select_current_evaluations, versions_table

from ..harness import INFO, PLAIN, Agent, World, plain_round, service
from ..harness import start as start_run

pytestmark = pytest.mark.slow

SCORES = Scores(kind="binary", examples=50, people=50, metrics=[Estimate(name="auc", value=0.8, low=0.7, high=0.9)])


@pytest.fixture
def console(world: World, agents: list[Agent]) -> Service:
    """The first version of run0 was measured at a, b and c, and d is held out."""
    run = world.start(cohort={"hold_out": ["d"]})
    world.tick()
    assert [agent.name for agent in agents if agent.poll()] == [*"abc"]
    with world.store.db.write() as t:
        add_metrics(t, run, {0: {"loss": (1.0, 2.0)}}, "abc")
    console = service(world)
    console.begin_algorithm = lambda *given: begin(*given[:4], Algorithms(files={}))
    return console


def start(console: Service, **wanted: Any) -> str:
    return console.evaluate(Request(model=console.versions("run0")[0].sha256, **wanted), by="admin")


def finish(world: World, run: str, **findings: Any) -> None:
    with world.store.db.write() as t:
        t.execute(update(evaluation).where(evaluation.c.run == run).values(findings=Findings(**findings).model_dump()))
        end_run(t, run, "finished", by="coordinator")


def test_the_sites_are_those_of_the_run_and_no_model_appears(world: World, console: Service):
    asked = console.evaluation(run := start(console))
    assert (asked.name, asked.sites, asked.external) == ("run0@0", ("a", "b", "c"), ("d",))
    with pytest.raises(Conflict, match=f"{run} is measuring this model"):
        start(console)
    finish(world, run, pooled=SCORES, by_site={"d": SCORES})
    assert [one.name for one in console.models()[0]] == ["t"]
    assert console.count_versions() == len(console.versions()) == 1
    cell = "0.800 (0.700 to 0.900)"
    assert versions_table(console.model_evaluations("t")).parts[0].rows == [
        ["", "run0@0"],
        ["Pooled", cell],
        ["d", cell],
    ]
    assert f"| site 4 (external) | 50 | {cell} |" in console.card("run0", 0)


def test_a_site_without_the_main_metric_has_no_row_of_dashes(world: World, console: Service):
    finish(world, start(console), pooled=SCORES, by_site={"d": SCORES.model_copy(update={"metrics": []})})
    rows = versions_table(console.model_evaluations("t")).parts[0].rows
    assert [row[0] for row in rows] == ["", "Pooled"]


def test_classes_have_the_names_of_the_recipe(world: World, console: Service):
    finish(world, run := start(console), pooled=SCORES.model_copy(update={"kind": "binary", "outputs": 1}))
    with world.store.db.write() as t:
        recipe = world.store.runs.recipe(run).model_dump(mode="json") | {"task_options": {"classes": ["a", "b"]}}
        t.execute(update(tables.run).where(tables.run.c.id == run).values(recipe=recipe))
    assert "The outcome, or class 1, is b." in evaluation_section(console.evaluation(run)).notes


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("wanted", "problem"),
    [
        ({"sites": [*"abcd"]}, "would reveal those of d"),
        ({"external": ["a"]}, "need 3 sites, not 2"),
        ({"external": ["x"]}, "x is not an approved site"),
        ({"task": "other"}, "name the model's task"),
        ({"against": "f" * 64}, "never uploaded"),
    ],
)
def test_what_cannot_be_measured_is_refused(console: Service, wanted: dict[str, Any], problem: str):
    with pytest.raises((Conflict, OperatorError, NotFound), match=problem):
        start(console, **wanted)


def test_a_model_that_was_measured_without_a_usual_site_names_a_remedy(world: World, console: Service):
    other = start_run(world, layout=Layout((TensorSpec("w", "F32", (3,)),)))
    usual = Request(model=console.versions(other)[0].sha256, sites=[*"abcd"])
    finish(world, console.evaluate(usual, by="admin"), pooled=SCORES)
    for sites in ("abc", "abcd"):
        with pytest.raises(Conflict, match=r"would reveal th.* of d: ask d to agree with `murmur client totals"):
            start(console, sites=[*sites])


def install(world: World, sites: str, code: str) -> None:
    for site in sites:
        world.conversation.poll(site, Poll(info=INFO.model_copy(update={"code": {"t": code}})))


def test_other_code_than_trained_a_version_is_named(world: World, console: Service):
    trained, changed = "a" * 64 + ":Task", "b" * 64 + ":Task"
    world.store.run_sites.add_code("run0", "a", 1, trained)
    install(world, "abcd", trained)
    right = start(console)
    world.store.run_sites.add_code(right, "a", 1, trained)
    finish(world, right, pooled=SCORES)
    install(world, "abcd", changed)
    wrong = start(console, any_code=True)
    world.store.run_sites.add_code(wrong, "a", 1, changed)
    finish(world, wrong, pooled=SCORES)

    newest_first = [console.evaluation(wrong), console.evaluation(right)]
    assert (
        "other code or options than a model was trained with, at a, b"
        in evaluation_section(newest_first[0]).warnings[0]
    )
    assert [shown.run for shown in select_current_evaluations(newest_first)] == [right]


def test_a_second_model_with_other_options_is_named(world: World, console: Service):
    other = start_run(world, layout=Layout((TensorSpec("w", "F32", (3,)),)), task_options={"size": 2})
    against = {"against": console.versions(other)[0].sha256, "against_name": f"{other}@0"}
    assert console.evaluation(start(console, **against, any_code=True)).other_code == [*"abcd"]


def test_a_file_belongs_to_the_run_that_trained_it(world: World, agents: list[Agent]):
    run = world.start(**PLAIN)
    plain_round(world, agents, [1.0] * 4, [1.0] * 4)
    trained = world.store.runs.versions(run, n=1)[0]
    world.now += 1
    world.store.runs.start("later", parse_recipe({"name": "t", "task": "t"}), sha256=trained.sha256, size=1, by="ada")
    console = service(world)
    console.begin_algorithm = lambda *given: begin(*given[:4], Algorithms(files={}))
    evaluation_run = console.evaluate(Request(model=trained.sha256, name="model.safetensors"), by="ada")
    assert console.evaluation(evaluation_run).name == f"{run}@1"


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize(("code", "options"), [("b" * 64 + ":T", {}), ("a" * 64 + ":TWide", {}), ("", {"size": 2})])
def test_a_card_leaves_out_the_figures_of_a_later_run_with_other_code(world: World, console: Service, code, options):
    sha256 = console.versions("run0")[0].sha256
    recipe = parse_recipe({"name": "t", "task": "t", "task_options": options})
    world.store.runs.start("later", recipe, sha256=sha256, size=1, by="ada")
    world.store.run_sites.add_code("run0", "a", 1, "a" * 64 + ":T")
    evaluation_run = start(console, name="later@0", sites=[*"abc"])
    if code:
        world.store.run_sites.add_code(evaluation_run, "a", 1, code)
    finish(world, evaluation_run, pooled=SCORES)
    assert "0.800" in console.card("later", 0)

    console.stop_run("later", "ada")
    console.delete_run("later", "ada")
    assert "0.800" not in console.card("run0", 0)


def test_results_of_a_deleted_evaluation_still_count(world: World, console: Service):
    finish(world, run := start(console, sites=[], external=["d"]), by_site={"d": SCORES})
    console.delete_run(run, "admin")
    assert console.evaluation(start(console, sites=[*"abcd"])).external == ()  # the difference shows only d's


def test_only_a_site_of_the_run_reads_its_means(console: Service):
    assert console.run_results("a", "run0").metrics == {0: {"loss": 0.5}}
    with pytest.raises(NotFound):
        console.run_results("d", "run0")


def test_a_misspelt_site_is_not_held_out(console: Service):
    with pytest.raises(OperatorError, match="hold_out names dd"):
        console.start_run(parse_recipe({"name": "t", "task": "t", "cohort": {"hold_out": ["dd"]}}), None, by="admin")
