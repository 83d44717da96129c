"""A real run of `auto` has its rounds before the first, and says what it costs and when it has overfitted."""

import pytest

from murmur.clients.settings import Settings
from murmur.clients.site.record import Record
from murmur.clients.site.run_requests import request_in_words
from murmur.clients.site.terms import terms_of
from murmur.protocol.errors import Conflict
from murmur.protocol.messages import Kind, Total
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.clones import cloned_recipe, values_to_repeat
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.run_length import describe_progress
from murmur.protocol.tensors import Layout, read_layout
from murmur.web.run.settings import RunSettings
from murmur.web.run.site_warnings import site_warnings

from ..harness import PLAIN, SQLITE_IN_CI, Agent, World, count, plain_file, service, start

pytestmark = SQLITE_IN_CI

AUTO = PLAIN | {"strategy": {"name": "auto"}, "train": {"total_epochs": 2}, "metrics": ["loss"]}


@pytest.fixture
def sites(world: World) -> list[Agent]:
    agents = [world.agent(name) for name in "abc"]
    for agent in agents:
        agent.poll()
    return agents


def play(world: World, sites: list[Agent], *losses: float) -> None:
    for loss in losses:
        world.tick()
        for site in sites:
            assignment = site.poll()
            metrics = {"loss": Total(sum=loss, count=1)}
            if assignment.kind is Kind.EVALUATE:
                site.send(Layout(()).header(), weight=0.0, metrics=metrics)
            else:
                layout = assignment.sent_layout(read_layout(world.blobs.path(assignment.model)))
                site.send(plain_file(layout.update(), 1.0), weight=100, metrics=metrics)
        world.tick()


def test_the_rounds_are_final_before_the_first_and_one_approval_holds(world: World, sites: list[Agent], tmp_path):
    run = start(world, **AUTO)
    at_start = world.store.runs.view(run)
    assert (at_start.has_model, at_start.known_rounds) == (True, 0)
    assert "rounds: by the size of the data" in RunSettings.of(at_start).summary()

    assert describe_progress(at_start) == "before round 1"

    count(world, sites)
    counting = sites[0].assignment
    view = world.store.runs.view(run)
    assert (view.known_rounds, view.round) == (6, 0)
    assert view.provenance.preparation[0].startswith("Traffic for 6 rounds, 3 in each epoch: a site uploads")
    assert service(world).lineage(run, 0).creator == ""

    play(world, sites, 1.0)
    first = sites[0].assignment
    assert (first.rounds, first.timetable.rounds_per_epoch, first.count.examples) == (6, 3, 300)
    assert terms_of(first) == terms_of(counting)
    settings = Settings.model_construct(name="a", directory=tmp_path)
    answers = dict(request_in_words(first, settings, Record(tmp_path / "record")))
    assert "Up to 6 rounds" in answers["How long"] and "downloads about" in answers["What it costs"]

    play(world, sites, 0.5, 0.4, 0.3, 0.3, 0.3, 0.3)
    detail = world.store.runs.detail(run)
    assert (detail.run.state, detail.run.round, detail.run.rounds) == ("finished", 6, 6)
    assert detail.run.result_version == 6
    assert not [*site_warnings(detail)]


def test_a_finished_run_names_its_best_version_and_continues_by_whole_epochs(world: World, sites: list[Agent]):
    run = start(world, **AUTO)
    count(world, sites)
    play(world, sites, 1.0, 0.5, 0.4, 0.5, 0.5, 0.5, 0.6)
    (warning,) = site_warnings(world.store.runs.detail(run))
    assert "the run's model is version 2, and not the last. That has the best loss, 0.4 against 0.6" in warning
    assert world.store.runs.view(run).result_version == 2

    with pytest.raises(Conflict, match="name a multiple"):
        service(world).resume_run(run, "ada", 7)
    finished = service(world).lineage(run, 6)
    service(world).resume_run(run, "ada", 9)
    assert service(world).lineage(run, 6).recipe == finished.recipe
    continued = world.store.runs.view(run)
    assert (continued.recipe.rounds_per_epoch, continued.recipe.train.total_epochs) == (3, 3)
    assert [n for n in range(1, 10) if not continued.recipe.run_timetable.shares_statistics(n)] == [1, 2, 3]

    def rounds_of_clone(**changes) -> tuple[int, int]:
        recipe = service(world).preview(cloned_recipe(continued, changes), None).recipe
        return recipe.rounds, recipe.rounds_per_epoch

    assert rounds_of_clone() == (15, 5)  # three epochs, whose rounds follow from a new count
    assert rounds_of_clone(rounds=9) == (9, 1)
    assert rounds_of_clone(train__total_epochs=8) == (16, 2)
    assert rounds_of_clone(strategy__name="fedavg") == (3, 1)


def test_a_clone_with_total_epochs_has_the_rounds_that_its_original_lacked(world: World, sites: list[Agent]):
    original = world.store.runs.view(start(world, **AUTO | {"rounds": 2, "train": {"epochs": 2}}))
    assert "auto has only 2 rounds" in original.provenance.warnings[0]
    recipe, provenance = service(world).preview(cloned_recipe(original, {"train__total_epochs": 4}), None)
    assert (recipe.rounds, recipe.train.epochs, provenance.warnings) == (16, 1, ())


def test_the_form_of_a_repeated_run_leaves_the_rounds_to_auto(world: World, sites: list[Agent]):
    settings = {key: value for key, value in AUTO.items() if key != "rounds"}
    run = service(world).start_run(parse_recipe({"name": "t", "task": "t"} | settings), None, by="ada")
    values = values_to_repeat(world.store.runs.view(run), InputKind.TASK)
    assert values["train"]["total_epochs"] == 2
    assert "rounds" not in values
