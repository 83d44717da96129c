"""Round 0 with the real coordinator and the agents' real rules. Only the trainers are left out."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.clients.agent.first_model import FirstModel
from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.identity import Identity
from murmur.clients.settings import SitePolicy
from murmur.engine.task.job import Result
from murmur.protocol.encoding import b64
from murmur.protocol.errors import BadUpdate, OperatorError, PrivacyRefusal
from murmur.protocol.messages import AgentInfo, Failure
from murmur.protocol.preparation import PreparationAnswer
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.profile import OwnLoop, TaskReport

from ..harness import MODEL, SQLITE_IN_CI, World, plain_file, service

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]
RECIPE = parse_recipe({"name": "t", "task": "t", "strategy": {"name": "auto"}})


class Site:
    def __init__(self, world: World, name: str, folder: Path) -> None:
        self.agent = world.agent(name)
        self.agent.info = AgentInfo(version="test", tasks=("t",), code={"t": "c" * 64 + ":__main__"})
        self.agent.announce(create_models=True)
        self.weights = 1.0
        self.examples = 5000
        self.metrics = ("loss", "f1")
        self.file = folder / name / "model"
        self.file.parent.mkdir()
        settings = SimpleNamespace(name=name, policy=SitePolicy())
        journal = PeerJournal(self.file.parent)
        self.state = SimpleNamespace(settings=settings, identity=Identity(self.agent.key), journal=journal)

    def first_model(self, assignment) -> FirstModel:
        self.file.write_bytes(plain_file(MODEL, self.weights))
        report = TaskReport(kind="script", metrics=self.metrics, loop=OwnLoop(length=2)).model_dump_json()
        counts = {"examples": self.examples, "steps": 0, "metrics": {}, "seconds": 0}
        result = Result(update=self.file, needs_comparison=True, whole_report=report, **counts)
        return FirstModel(assignment, self.state, result, self.file)

    def work(self) -> None:
        assignment = self.agent.poll()
        if assignment is None or assignment.round:
            return
        conversation = self.agent.world.conversation
        first_model = self.first_model(assignment)
        if answer := first_model.answer(dict):
            return conversation.prepare(self.agent.name, assignment.id, answer)
        try:
            conversation.report_task(self.agent.name, assignment.id, first_model.release())
        except OperatorError as error:
            return self.fail(error.detail)
        self.agent.send(self.file.read_bytes())

    def fail(self, detail: str) -> None:
        failure = Failure(fence=self.agent.assignment.fence, code="operator_error", detail=detail)
        self.agent.world.conversation.fail(self.agent.name, self.agent.assignment.id, failure)


@pytest.fixture
def sites(world: World, tmp_path: Path) -> list[Site]:
    return [Site(world, name, tmp_path) for name in "abcd"]


@pytest.fixture
def run(world: World, sites: list[Site]) -> str:
    """A run whose sites have counted."""
    run = begin(world)
    play(world, sites)
    return run


def begin(world: World) -> str:
    run = service(world).start_run(RECIPE, None, by="ada")
    world.tick()
    return run


def play(world: World, sites: list[Site], steps: int = 1) -> None:
    for _ in range(steps):
        for site in sites:
            site.work()
        world.tick()
        world.tick()


def test_equal_models_give_the_run_its_model_and_the_scripts_settings_across_restarts(world, sites, run):
    for _ in range(2):
        world.restart()
        play(world, sites)
    view = world.store.runs.view(run)
    assert view.has_model and (view.rounds, view.recipe.metrics) == (16, ("loss", "f1"))
    assert "Traffic for 16 rounds" in view.provenance.preparation[0]
    assert service(world).lineage(run, 0).creator == "a"


def test_a_setting_that_differs_stays_at_its_site(world, sites, run):
    sites[0].metrics = ("loss", "recall_of_a_rare_disease")
    play(world, sites, 2)
    view = world.store.runs.view(run)
    assert view.rounds == 16 and "rare" not in view.model_dump_json()


def test_models_that_differ_end_the_run_with_the_tensor(world, sites, run):
    sites[3].weights = 2.0
    play(world, sites, 8)
    view = world.store.runs.view(run)
    assert (view.state, view.has_model) == ("failed", False)
    assert "first models differ in the tensor b," in view.cause.reason


def test_a_site_that_fails_is_left_out_of_the_next_comparison(world, sites, run):
    sites[3].agent.poll()
    sites[3].fail("no data")
    world.tick()
    world.tick()
    play(world, sites[:3], 3)
    assert world.store.runs.view(run).has_model


def test_a_judge_that_never_sends_its_model_uses_up_the_attempts(world, sites, run):
    for _ in range(3):
        play(world, sites)
        assignment = sites[0].agent.poll()
        world.conversation.prepare("a", assignment.id, PreparationAnswer(fence=assignment.fence))
        world.tick()
        world.tick()
    assert world.store.runs.view(run).state == "failed"


def test_a_site_of_a_comparison_can_send_neither_a_model_nor_settings(world, sites, run):
    assignment = sites[1].agent.poll()
    world.conversation.report_task("b", assignment.id, TaskReport(kind="script", loop=OwnLoop(length=99)))
    assert not world.store.runs.view(run).provenance.profile.is_loaded
    with pytest.raises(BadUpdate, match="comparing"):
        sites[1].agent.send(plain_file(MODEL, 1.0))


def test_a_site_compares_with_no_invented_sites(sites, run):
    assignment = sites[0].agent.poll()
    sites[0].first_model(assignment).answer(dict)  # this pins its partners
    comparison = assignment.preparation.comparison
    invented = {name: b64(Ed25519PrivateKey.generate().public_key().public_bytes_raw()) for name in "bcxy"}

    for names, cohort in (("", "abc"), ("bc", "abc"), ("xy", "axy"), ("xy", "abc")):
        keys = {"a": comparison.keys["a"]} | {name: invented[name] for name in names}
        terms = assignment.preparation.model_copy(update={"comparison": comparison.model_copy(update={"keys": keys})})
        masks = assignment.secure.model_copy(update={"cohort": (*cohort,), "threshold": 3})
        with pytest.raises(PrivacyRefusal):
            sites[0].first_model(assignment.model_copy(update={"preparation": terms, "secure": masks})).answer(dict)


def test_a_missing_value_starts_a_run_of_values_that_pauses_with_its_run(world, sites, run):
    for site in sites:
        assignment = site.agent.poll()
        world.conversation.prepare(site.agent.name, assignment.id, PreparationAnswer(fence=1, lacks_values=True))
    for _ in range(3):
        world.tick()
    assert world.store.runs.detail(run).current.why.code is Why.VALUES_AWAITED
    assert world.store.runs.view(f"{run}.1").recipe.cohort.clients == (*"abcd",)

    service(world).pause_run(run, "ada")
    assert [view.state for view in world.store.runs.all()] == ["paused", "paused"]


def test_the_estimate_counts_no_creator_if_the_sites_are_too_few_to_compare(world, sites):
    assert service(world).estimate(RECIPE, None).creators == 4
    for site in sites[:2]:
        service(world).suspend(site.agent.name, "ada")
    assert service(world).estimate(RECIPE, None).creators == 0


def count_of(world: World, run: str) -> int:
    (key,) = (key for key in world.store.rounds.open() if key.run == run)
    return world.store.rounds.head_of(key).counted.count.examples


def test_the_coordinator_gets_the_total_of_examples_and_no_sites_own(world, sites):
    for site, examples in zip(sites, (100, 200, 300, 3001), strict=True):
        site.examples = examples
    run = begin(world)
    shares = [site.first_model(site.agent.poll()).answer(dict).count for site in sites]
    assert min(shares) > 2**32

    play(world, sites)
    assert count_of(world, run) == 3601
    expected = sites[0].agent.poll().timetable  # the script's epochs are still unknown
    assert (expected.rounds_per_epoch, expected.is_final) == (4, False)

    play(world, sites, 2)
    view = world.store.runs.view(run)
    assert view.known_rounds == 8 and "3601" not in view.model_dump_json()


def test_a_site_sends_no_second_number_under_the_same_masks(world, sites):
    begin(world)
    site = sites[0]
    assignment = site.agent.poll()
    share = site.first_model(assignment).answer(dict).count
    assert site.first_model(assignment).answer(dict).count == share

    site.examples += 1
    with pytest.raises(PrivacyRefusal, match="another number"):
        site.first_model(assignment).answer(dict)


def test_a_site_does_not_count_without_masks_if_the_run_has_them(world, sites):
    begin(world)
    assignment = sites[0].agent.poll()
    counting = assignment.preparation.counting.model_copy(update={"keys": {}})
    unmasked = assignment.preparation.model_copy(update={"counting": counting})
    with pytest.raises(PrivacyRefusal):
        sites[0].first_model(assignment.model_copy(update={"preparation": unmasked})).answer(dict)


def fail_twice(world: World, failing: Site, others: list[Site]) -> None:
    for _ in range(2):
        failing.agent.poll()
        failing.fail("no data")
        world.tick()
        play(world, others)


def test_the_others_count_without_a_site_that_fails_and_the_run_says_so(world, sites):
    run = begin(world)
    fail_twice(world, sites[3], sites[:3])
    play(world, sites[:3], 3)

    view = world.store.runs.view(run)
    assert view.has_model and count_of(world, run) == 15_000
    assert any("without the data of d," in warning for warning in view.provenance.warnings)


def test_sites_get_a_rounded_total_if_it_differs_by_one_site_from_an_earlier_one(world, sites, run):
    service(world).stop_run(run, "ada")
    second = begin(world)
    fail_twice(world, sites[3], sites[:3])
    play(world, sites[:3])
    assert count_of(world, second) == 14_336


def test_a_count_that_too_few_sites_answer_uses_up_the_attempts(world, sites):
    run = begin(world)
    for _ in range(3):
        for site in sites[2:]:
            if site.agent.poll():
                site.fail("no data")
        play(world, sites[:2])
    view = world.store.runs.view(run)
    assert (view.state, view.why.code) == ("failed", Why.NOT_COUNTED)
