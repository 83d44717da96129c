"""Which sites an evaluation pools after they have changed, by their answers about totals. Each remedy is followed."""

from pathlib import Path
from typing import Any

import pytest

from murmur.commands.connection import naming_data_in_remedy
from murmur.coordinator.core.algorithms import Algorithms, begin
from murmur.coordinator.store.results import add_metrics
from murmur.coordinator.store.run_steps import add_version, end_run
from murmur.protocol.errors import BadRequest, Conflict, NotFound
from murmur.protocol.evaluation.question import Request
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.protocol.totals_answers import SignedAnswer
from murmur.web.paper.evaluation import notes_on_sites

from ..harness import SQLITE_IN_CI, World, service, start

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]


class Consortium:
    """The sites a to e, with current agents and no answers."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.console = service(world)
        self.console.begin_algorithm = lambda *given: begin(*given[:4], Algorithms(files={}))
        self.agents = {name: world.agent(name) for name in "abcde"}
        self._count = 0

    def answer(self, name: str, answer: Any) -> None:
        self._count += 1
        self.world.store.totals_answers.add(name, SignedAnswer.sign(name, answer, self._count, self.agents[name].key))

    def model(self, measured_at: str, **recipe: Any) -> str:
        """Return the id of a run whose new model these sites have measured."""
        self._count += 1
        run = start(self.world, Layout((TensorSpec("w", "F32", (self._count,)),)), **recipe)
        with self.world.store.db.write() as transaction:
            add_metrics(transaction, run, {0: {"loss": (1.0, 2.0)}}, measured_at)
        self.console.stop_run(run, "ada")
        return run

    def evaluate(self, run: str, **wanted: Any) -> Evaluation:
        evaluation_run = self.console.evaluate(Request(model=self.console.versions(run)[0].sha256, **wanted), by="ada")
        with self.world.store.db.write() as transaction:
            end_run(transaction, evaluation_run, "finished", by="coordinator")
        return self.console.evaluation(evaluation_run)

    def pool(self, run: str, **wanted: Any) -> str:
        return "".join(self.evaluate(run, **wanted).sites)


@pytest.fixture
def sites(world: World) -> Consortium:
    return Consortium(world)


def test_a_late_site_is_asked_to_agree(sites: Consortium):
    sites.pool(sites.model("abc"))
    of_four = sites.model("abcd")
    with pytest.raises(Conflict, match=r"totals of d: ask d to agree with `murmur client totals coordinator`$"):
        sites.pool(of_four)

    sites.answer("d", "coordinator")
    assert sites.pool(of_four) == "abcd"


def test_one_model_at_two_pools_needs_a_yes(sites: Consortium):
    sites.answer("d", "coordinator")
    of_three, of_four = sites.model("abc"), sites.model("abcd")
    against = {"against": sites.console.versions(of_three)[0].sha256}
    with pytest.raises(Conflict, match=r"those of d: ask d to agree with `murmur client totals yes`$"):
        sites.pool(of_four, **against)

    sites.answer("d", "yes")
    assert sites.pool(of_four, **against) == "abcd"
    sites.answer("d", "no")
    with pytest.raises(Conflict, match=r"those of d: pool the same sites as before \(a, b, c, d\)"):
        sites.pool(of_four, sites=[*"abc"])


def test_a_site_that_left_without_an_answer_can_be_listed(sites: Consortium):
    sites.pool(sites.model("abcd"))
    sites.console.revoke("d", "ada")
    of_three = sites.model("abc")
    with pytest.raises(Conflict, match=r"totals of d: if d agrees, add it to policy\.totals_agreed at each site$"):
        sites.pool(of_three)

    for name in "abc":
        sites.agents[name].announce(totals_agreed=("d",))
    assert sites.pool(of_three) == "abc"


def test_the_model_of_a_site_that_left_needs_one_more_round(sites: Consortium):
    sites.answer("d", "coordinator")
    run = sites.model("abcd", cohort={"min": 4})
    sites.console.revoke("d", "ada")
    with pytest.raises(Conflict) as refusal:
        sites.pool(run)
    changes = """--set rounds=1 --set 'cohort.clients=["a","b","c"]' --set cohort.min=3"""
    assert f"`murmur run clone {run} {changes} --init {run}@0`" in refusal.value.detail

    with pytest.raises(Conflict) as with_data, naming_data_in_remedy(Path("study")):
        raise refusal.value
    assert with_data.value.detail == refusal.value.detail.replace("@0`", "@0 --data study`")


@pytest.mark.parametrize("wanted", [{}, {"sites": [*"abc"]}])
def test_a_late_site_that_said_no_is_not_asked_again(sites: Consortium, wanted: dict[str, Any]):
    sites.pool(sites.model("abc"))
    sites.answer("d", "no")
    with pytest.raises(Conflict, match="train one more round with a, b, c, and evaluate that run"):
        sites.pool(sites.model("abcd"), **wanted)
    assert sites.pool(sites.model("abc")) == "abc"


def test_a_site_that_shares_no_results_is_not_suggested_as_external(sites: Consortium):
    sites.answer("d", "coordinator")
    of_three = sites.model("abc")
    with pytest.raises(Conflict, match=r"before \(a, b, c\), or ask d to agree with `murmur client totals yes`$"):
        sites.pool(of_three, sites=[*"abcd"])
    sites.answer("d", "yes")
    assert sites.pool(of_three, sites=[*"abcd"]) == "abcd"


@pytest.mark.parametrize(("answer", "pool"), [("yes", "abc"), ("coordinator", "abcd"), ("no", "abcd")])
def test_an_absent_site_is_left_out_if_it_has_agreed_and_else_waited_for(sites: Consortium, answer: str, pool: str):
    sites.answer("d", answer)
    run = sites.model("abcd", cohort={"hold_out": ["e"]})
    sites.console.suspend("d", "ada")
    sites.console.revoke("e", "ada")

    evaluation = sites.evaluate(run)
    assert ("".join(evaluation.sites), evaluation.external) == (pool, ())
    assert evaluation.left_out.keys() == {*"abcde"} - {*pool}


def test_a_new_site_replaces_one_of_three(sites: Consortium):
    for name in "abcde":
        sites.answer(name, "yes")
    run = sites.model("abc")
    sites.console.revoke("c", "ada")
    assert sites.pool(run) == "abde"


@pytest.mark.parametrize(
    ("answer", "note"),
    [("no", "can't leave out c,"), ("coordinator", "have no counts or curves"), ("yes", "may leave them out")],
)
def test_only_the_first_evaluation_says_what_it_binds(sites: Consortium, answer: str, note: str):
    for name, its_answer in (("a", "yes"), ("b", "yes"), ("c", answer)):
        sites.answer(name, its_answer)
    run = sites.model("abc")
    (first_note,) = notes_on_sites(sites.evaluate(run))
    assert note in first_note and not [*notes_on_sites(sites.evaluate(run))]


def test_the_coordinator_keeps_a_sites_newest_own_answer(sites: Consortium):
    answers, key = sites.world.store.totals_answers, sites.agents["a"].key
    with pytest.raises(BadRequest):
        answers.add("b", SignedAnswer.sign("b", "yes", 1, key))
    for answer, number in (("yes", 1), ("no", 3), ("yes", 2)):
        answers.add("a", SignedAnswer.sign("a", answer, number, key))
    sites.console.revoke("a", "ada")
    assert answers.by_site() == {"a": "no"}
    sites.world.store.clients.invite("a", "again", by="ada", lifetime_s=60)
    sites.world.store.clients.enrol("a", "again", bytes(32), {})
    assert answers.by_site() == {}


def test_users_cannot_download_the_sums_of_a_running_evaluation(sites: Consortium):
    run = sites.model("abc")
    evaluation_run = sites.console.evaluate(Request(model=sites.console.versions(run)[0].sha256), by="ada")
    version = {"run": evaluation_run, "n": 1, "sha256": "1" * 64, "bytes": 1, "contributors": [], "optimizer": None}
    with sites.world.store.db.write() as transaction:
        add_version(transaction, version)
    with pytest.raises(NotFound, match="only for the run's sites"):
        sites.console.version_file("1" * 64)
