"""The answers on first screens: labels of runs, the best run, the versions to use, and baselines."""

import re

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.coordinator.store.attempts import Key
from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.reasons import Why
from murmur.protocol.views import RunView, SiteWait
from murmur.web.charts.bars import shares_of
from murmur.web.pages.content import PAGES, runs
from murmur.web.pages.run_labels import run_labels
from murmur.web.run.alone import baseline_bars
from murmur.web.text.waits import brief_wait_lines

from ..federation import Federation, recipe
from ..harness import PAGES as ADDRESSES
from ..markup import text_of

pytestmark = pytest.mark.release

VALUES = BaselineValues(metric="accuracy", people=300, by_site={"b": 0.7, "<a>": 0.5}, alone=0.81, federated=0.8)


def add_sweep(federation: Federation, *rounds: int) -> None:
    """Add simulations of one model with rising learning rates. The more rounds one has, the better it is."""
    for n, done in enumerate(rounds, 1):
        federation.now += 1
        federation.add_simulation(f"sweep-{n}", done, name="sweep", task="swept", train={"lr": n / 10})


@pytest.mark.parametrize(
    ("changes", "labels"),
    [
        ([{"seed": 1, "train": {"lr": 0.1}}, {"train": {"lr": 0.02}}], ["lr 0.1", "lr 0.02"]),
        (
            [{"secure": {"on": False}}, {"secure": {"on": True}}],
            ["secure aggregation false", "secure aggregation true"],
        ),
        ([{"description": "first"}, {}], ["run-0", "run-1"]),
        ([{"seed": 1}, {"seed": 1}, {"seed": 2}], ["seed 1 · run-0", "seed 1 · run-1", "seed 2"]),
        ([{"name": "a", "rounds": 3}, {"name": "b"}], ["a · rounds 3", "b · rounds 25"]),
        (
            [{"train": {"epochs": 1, "batch_size": 8, "lr": 0.1}, "secure": {"on": False}}, {}],
            ["epochs 1, batch_size 8, lr 0.1, …", "epochs 2, batch_size 32, lr 0.05, …"],
        ),
    ],
)
def test_runs_are_labelled_by_the_settings_that_differ(
    console: Service, changes: list[dict], labels: list[str]
) -> None:
    pilot = console.run("heart-pilot", rounds=0).run
    views: list[RunView] = []
    for n, change in enumerate(changes):
        changed = recipe("heart", **change)
        views.append(pilot.model_copy(update={"id": f"run-{n}", "name": changed.name, "recipe": changed}))
    assert list(run_labels(views).values()) == labels


def test_arguments_that_no_site_has_reported_are_no_difference(console: Service) -> None:
    pilot = console.run("heart-pilot", rounds=0).run
    failed = pilot.model_copy(update={"id": "failed", "provenance": None, "code": "0:__main__"})
    slow, fast = (failed.model_copy(update={"id": f"{lr}", "arguments": {"lr": lr, "epochs": 2}}) for lr in (0.1, 0.2))
    labels = run_labels([failed, slow, fast])
    assert (labels["0.1"], labels["0.2"]) == ("lr 0.1", "lr 0.2")


def test_runs_that_differ_only_in_a_drawn_seed_are_labelled_by_their_purpose_or_their_start(console: Service) -> None:
    pilot = console.run("heart-pilot", rounds=0).run
    first = pilot.model_copy(update={"id": "first", "description": "before the audit"})
    changes = {"recipe": pilot.recipe.model_copy(update={"seed": 876837353}), "description": ""}
    second = pilot.model_copy(update=changes | {"id": "second", "created_at": pilot.created_at.replace(year=2030)})
    labels = run_labels([first, second])
    assert labels["first"] == "before the audit" and labels["second"].startswith("started 2030-")


def test_list_comparison_and_overview_name_the_best_run_by_its_setting(viewer: TestClient, federation: Federation):
    add_sweep(federation, 2, 5)
    for path in ("/", "/runs", "/runs/compare?id=sweep-1&id=sweep-2"):
        page = text_of(viewer.get(path).text)
        assert "lr 0.2 Best 0." in page and "lr 0.1 0." in page, path
    assert "sweep lr 0.1" in text_of(viewer.get("/runs").text)


def test_the_list_draws_the_best_of_its_runs(console: Service, federation: Federation) -> None:
    add_sweep(federation, 6, 1, 2, 3, 4)
    curves = runs(console, "model=sweep").curves
    assert curves and curves.best_of == 5
    assert [row.label for row in curves.standings] == ["lr 0.1", "lr 0.5", "lr 0.4", "lr 0.3"]


def test_best_means_the_best_version_in_legend_and_table(viewer: TestClient, federation: Federation) -> None:
    add_sweep(federation, 2, 5)
    federation.overwrite(tables.result, tables.result.c.run == "sweep-1", best_version=1, best=0.9)
    for path in ("/runs", "/runs/compare?id=sweep-1&id=sweep-2"):
        assert re.search(r"lr 0\.1 Best 0\.900 .{,70} version 1", text_of(viewer.get(path).text)), path
    assert "0.900 version 1" in text_of(viewer.get("/runs").text)


def test_the_overview_shows_the_newest_value_as_the_runs_page_does(viewer: TestClient, federation: Federation) -> None:
    add_sweep(federation, 2, 5)
    federation.overwrite(tables.result, tables.result.c.run == "sweep-1", best_version=1, best=0.9)
    run_page = viewer.get("/runs/sweep-1").text
    newest_value = re.findall(r'<p class="value">(.+?)</p>', run_page)[0]
    assert newest_value != "0.900"

    overview = text_of(viewer.get("/").text)
    assert "with each run's newest version" in overview
    assert f"lr 0.1 {newest_value}" in overview
    assert "lr 0.2 Best" in overview


def test_an_untrained_version_ranks_last(console: Service, federation: Federation) -> None:
    add_sweep(federation, 2, 5, 1)
    federation.overwrite(tables.result, tables.result.c.run == "sweep-3", best_version=0, best=0.99)
    for sort, ids in (("-best", ["sweep-2", "sweep-1", "sweep-3"]), ("best", ["sweep-1", "sweep-2", "sweep-3"])):
        assert [run.id for run in runs(console, f"model=sweep&sort={sort}.accuracy").page.runs] == ids

    best = console.best_version(console.run("sweep-3").run)
    assert best and best.run == "sweep-2"


def inks_on(page: str) -> dict[str, str]:
    return {run: ink for ink, run in re.findall(r'<li class="ink-(\w)"><a href="/runs/([\w-]+)"', page)}


def test_a_run_keeps_its_colour(viewer: TestClient, federation: Federation) -> None:
    add_sweep(federation, 2, 5, 3)
    listed = inks_on(viewer.get("/runs").text)
    assert listed == {"sweep-1": "d", "sweep-2": "a", "sweep-3": "b"}  # after three older runs
    assert inks_on(viewer.get("/").text).items() >= listed.items()
    assert inks_on(viewer.get("/runs?model=sweep&sort=-best.accuracy").text) == listed

    compared = viewer.get("/runs/compare?id=sweep-3&id=sweep-2").text
    assert inks_on(compared) == {"sweep-3": "b", "sweep-2": "a"} and "ink-d" not in compared


def test_of_two_runs_with_one_colour_the_newer_gets_a_free_one(viewer: TestClient, federation: Federation) -> None:
    add_sweep(federation, 1, 1, 1, 1, 1, 1)
    compared = viewer.get("/runs/compare?id=sweep-5&id=sweep-6&id=sweep-1").text
    assert inks_on(compared) == {"sweep-1": "d", "sweep-5": "b", "sweep-6": "a"}


def test_no_run_is_the_best_if_it_is_untrained_tied_or_measured_elsewhere(viewer: TestClient, federation: Federation):
    add_sweep(federation, 2, 5, 5, 6, 7)
    federation.overwrite(tables.result, tables.result.c.run == "sweep-4", best_version=0)
    federation.overwrite(tables.result, tables.result.c.run == "sweep-5", sites=["cleveland", "hungarian", "va"])
    for first, second in (("sweep-1", "sweep-4"), ("sweep-3", "sweep-2"), ("sweep-1", "sweep-5")):
        assert 'pill ok">Best' not in viewer.get(f"/runs/compare?id={first}&id={second}").text, first


def test_a_comparison_that_warns_calls_no_run_the_best(viewer: TestClient) -> None:
    page = viewer.get("/runs/compare?id=heart-disease&id=heart-pilot").text
    assert "Not comparable" in page and 'pill ok">Best' not in page


def test_the_page_of_models_shows_the_promoted_and_the_newest_version(viewer: TestClient, federation: Federation):
    federation.add_run("untrained")
    page = text_of(viewer.get("/models?name=heart-disease").text)
    assert "Use version 16: it is promoted to production." in page
    assert re.search(r"production Version 16 .* Accuracy 0\.792 .* staging Newest Version 17 .* Accuracy 0\.803", page)
    assert "No version is trained yet." in text_of(viewer.get("/models?name=untrained").text)


def test_what_metrics_were_measured_on_is_said_once(viewer: TestClient) -> None:
    assert viewer.get("/models/versions").text.count("920 examples") == 1
    assert viewer.get("/runs/compare?id=heart-pilot&tab=values").text.count("920 examples") == 1


def test_baselines_appear_on_the_page_of_their_run(viewer: TestClient, federation: Federation) -> None:
    federation.add_simulation("virtual", 1, rounds=1)
    federation.store.simulations.finish(Key("virtual", 2, 1), 1, {})
    assert "Alone and federated" not in viewer.get("/runs/virtual").text

    federation.store.baselines.add("virtual", VALUES)
    page = text_of(viewer.get("/runs/virtual").text)
    assert "&lt;a&gt; alone 0.500 b alone 0.700 Each alone, on its own data 0.810 Federated 0.800" in page
    assert "learned alone reach 0.810" in page
    assert PAGES["run"].stale([federation.last_event]) == ["run_baselines"]
    assert "Compared with training alone" in viewer.get("/runs/virtual/events").text


def test_of_many_baselines_the_lowest_and_the_highest_have_a_bar() -> None:
    values = VALUES.model_copy(update={"by_site": {f"c{n}": n / 200 for n in range(100)}, "pooled": 0.9})
    assert [(bar.label, bar.share) for bar in baseline_bars(values).bars] == [
        ("Lowest of 100 alone", 0.0),
        ("Highest of 100 alone", 0.495),
        ("Each alone, on its own data", 0.81),
        ("Federated", 0.8),
        ("All data in one place", 0.9),
    ]


def test_the_baselines_of_a_script_have_its_own_metric() -> None:
    drawn = baseline_bars(BaselineValues(metric="top5", by_site={"a": 0.5}, federated=0.8))
    assert [bar.label for bar in drawn.bars] == ["a alone", "Federated"]
    assert drawn.caption.startswith("Top5 on the test data") and not drawn.conclusion


def test_bars_start_at_zero_and_leave_out_what_they_cannot_show() -> None:
    assert shares_of("rmse", [0.1, 0.4, float("nan")]) == [0.25, 1.0, None]
    assert shares_of("r2", [0.5, -0.2]) == [0.5, None]


def test_many_sites_that_wait_for_one_reason_share_a_line() -> None:
    waits = [SiteWait(client=f"s{n}", reason=Why.OFFLINE()) for n in range(100)]
    assert brief_wait_lines(waits) == ["s0, s1, s2 and 97 more: its agent is offline"]


def test_pages_call_an_organization_a_site(admin: TestClient) -> None:
    names_of_things = r"<code>.*?</code>|[Cc]lient-level|cohort\.clients|client\.toml|murmur client"
    for path in (*ADDRESSES, "/runs/heart-first-try", "/runs/heart-first-try/versions/3"):
        page = text_of(re.sub(names_of_things, "", admin.get(path).text))
        assert re.findall(r"(?i).{0,30}\b(?:client|organization)s?\b.{0,30}", page) == [], path


def test_the_audit_log_is_searched_by_the_labels_that_it_shows(viewer: TestClient) -> None:
    for search_text in ("site approved", "client approved"):
        assert "site approved cleveland" in text_of(viewer.get("/audit", params={"what": search_text}).text)
    assert '"action":"client approved"' in viewer.get("/audit.jsonl?what=site+approved").text
