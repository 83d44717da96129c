"""Lists of runs: search, order, pages, and the newest and best metrics of each run."""

import pytest
from sqlalchemy import update

from murmur.coordinator.store.results import add_metrics, add_version
from murmur.coordinator.store.tables import result
from murmur.protocol.errors import BadRequest
from murmur.protocol.views.run_lists import RunPage, RunQuery, cursor

from ...harness import World

pytestmark = pytest.mark.slow


@pytest.fixture
def listed(world: World) -> World:
    """Seven runs, run0 to run6; accuracy 0.5, 0.6, 0.7, 0.7, 0.9 in five of them."""
    for n in range(7):
        world.now += n % 2  # some start at the same moment
        run = world.start(name=f"heart-{n}" if n % 2 else f"lung_{n}", secure={"on": False})
        if n < 5:
            with world.store.db.write() as t:
                add_metrics(t, run, {0: {"accuracy": ((0.5, 0.6, 0.7, 0.7, 0.9)[n], 1.0), "loss": (9 - n, 1.0)}})
                t.execute(update(result).values(best_version=1))  # an untrained version is never the best
    return world


def ids(page: RunPage) -> str:
    return "".join(r.id.removeprefix("run") for r in page.runs)


def walk(world: World, **query: object) -> list[str]:
    """Every page forwards; checks that the way back shows the same pages."""
    found = [world.store.runs.page(RunQuery.model_validate(query))]
    while found[-1].after:
        found.append(world.store.runs.page(RunQuery.model_validate(query | {"after": found[-1].after})))
    back = found[-1]
    for page in found[-2::-1]:
        back = world.store.runs.page(RunQuery.model_validate(query | {"before": back.before}))
        assert ids(back) == ids(page)
    assert not back.before and {p.total for p in found} == {len("".join(map(ids, found)))}
    return [ids(p) for p in found]


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("query", "pages"),
    [
        ({}, ["654", "321", "0"]),
        ({"sort": "created"}, ["012", "345", "6"]),
        ({"sort": "-best.accuracy"}, ["432", "106", "5"]),  # equal values by id; runs without the metric last
        ({"sort": "metric.loss"}, ["432", "105", "6"]),
        ({"search": "HEART"}, ["531"]),
        ({"search": "_"}, ["642", "0"]),  # no wildcard
        ({"search": "run3"}, ["3"]),
        ({"name": "heart-1"}, ["1"]),
        ({"task": "none"}, [""]),
        ({"state": "over"}, [""]),
        ({"state": "going", "sort": "-task"}, ["654", "321", "0"]),
    ],
)
def test_pages_have_each_matching_run_once(listed: World, query: dict[str, str], pages: list[str]):
    assert walk(listed, limit=3, **query) == pages


def test_paused_and_ended_runs_are_found_by_state(listed: World):
    runs = listed.store.runs
    runs.pause("run1", "why", by="ada")
    runs.stop("run2", by="ada")
    found = {s: ids(runs.page(RunQuery(state=s))) for s in ("paused", "stopped", "over", "interrupted")}
    assert found == {"paused": "1", "stopped": "2", "over": "2", "interrupted": ""}
    assert "1" not in ids(runs.page(RunQuery(state="running")))
    assert runs.states() == {"running": 5, "paused": 1, "stopped": 1}


def test_a_list_of_all_runs_is_read_in_pieces(listed: World, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("murmur.coordinator.store.views.run_lists.MAX_RUNS", 2)
    assert "".join(r.id[3:] for r in listed.store.runs.all()) == "6543210"


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize("wrong", ["x", "é", cursor(1.0, "x")[:-3], "W10", "WzEsMl0"])
def test_a_wrong_cursor_is_refused(listed: World, wrong: str):
    with pytest.raises(BadRequest, match="cursor"):
        listed.store.runs.page(RunQuery(after=wrong))


def test_a_cursor_that_no_list_gave_is_refused(listed: World):
    """The database would raise an error for each of them."""
    runs, huge = listed.store.runs, "9" * 30
    for after, sort in (
        (cursor("heart", "run1"), "created"),
        (cursor(1.0, "run1"), "name"),
        (cursor(1.0, "\ud800"), "created"),
        (cursor("a\0", "run1"), "name"),
    ):
        with pytest.raises(BadRequest, match="cursor"):
            runs.page(RunQuery(after=after, sort=sort))
    for after in (cursor(1.0, f"run1@{huge}"), cursor(1.0, "run1"), cursor("heart", "run1@1")):
        for run in ("run1", None):
            with pytest.raises(BadRequest, match="cursor"):
                runs.versions(run, after=after)
    assert runs.page(RunQuery(after=cursor(int(huge), "run1"))).total == 7  # just a late time


def test_the_first_version_with_the_best_value_is_remembered(world: World):
    run = world.start(secure={"on": False})
    with world.store.db.write() as t:
        for n, (accuracy, loss) in enumerate([(0.5, 3), (0.8, 1), (0.8, 1), (0.7, 2)]):
            if n:
                add_version(t, {"run": run, "n": n, "sha256": f"{n}", "bytes": 1, "contributors": []})
            add_metrics(t, run, {n: {"accuracy": (accuracy * 10, 10.0), "train_loss": (loss, 1.0)}})
    view = world.store.runs.view(run)
    assert view.latest == {"accuracy": pytest.approx(0.7), "train_loss": 2}
    assert {name: b.version for name, b in view.best.items()} == {"accuracy": 1, "train_loss": 1}
    assert view.metric == "accuracy" and view.best["train_loss"].value == 1
