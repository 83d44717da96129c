"""Comparison of runs: metrics by cost, and differences of recipes; and the list's filter."""

import math
import re

import pytest
from fastapi.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.views import RunDetail
from murmur.web import svg
from murmur.web.pages import compare as comparing

from ..federation import Federation

pytestmark = pytest.mark.release

BOTH = "/runs/compare?id=heart-disease&id=heart-pilot"


def of(console: Service, *runs: str | RunDetail) -> list[comparing.Compared]:
    details = [console.run(run) if isinstance(run, str) else run for run in runs]
    return comparing.prepare_runs(details, [console.versions(detail.run.id) for detail in details])


def with_accuracy(console: Service, id: str, *values: float) -> RunDetail:
    detail = console.run(id)
    point = detail.metrics[0]
    points = [point.model_copy(update={"version": n, "name": "accuracy", "value": v}) for n, v in enumerate(values, 1)]
    return detail.model_copy(update={"metrics": tuple(points)})


def test_a_version_has_cost_every_model_and_update_until_then(console: Service) -> None:
    first, second = of(console, "heart-pilot")[0].points["accuracy"][:2]
    # four clients fetched 18,432 bytes each and sent 73,912
    assert first.bytes == 4 * (18_432 + 73_912)
    assert second.bytes == 2 * first.bytes
    closed = console.run("heart-pilot").rounds[0].closed_at
    assert closed is not None
    assert first.seconds == (closed - console.run("heart-pilot").run.created_at).total_seconds()


def test_costs_are_compared_at_the_best_value_that_all_runs_reached(console: Service) -> None:
    pilot = with_accuracy(console, "heart-pilot", 0.5, 0.7, 0.6)
    later = with_accuracy(console, "heart-disease", 0.65, 0.72, 0.9)
    found = comparing.costs(of(console, pilot, later), "accuracy")
    assert found is not None
    target, rows = found
    assert target == 0.7
    assert [(c.best, c.first and c.first.version) for c in rows] == [(0.7, 2), (0.9, 2)]


def test_a_loss_is_better_the_lower_it_is(console: Service) -> None:
    target, rows = comparing.costs(of(console, "heart-pilot", "heart-disease"), "loss") or (math.nan, [])
    losses = {
        id: [m.value for m in console.run(id).metrics if m.name == "loss"] for id in ("heart-pilot", "heart-disease")
    }
    assert target == max(min(losses["heart-pilot"]), min(losses["heart-disease"]))
    assert all(c.first is not None and c.first.value <= target for c in rows)


def test_what_no_run_has_measured_has_no_cost(console: Service) -> None:
    assert comparing.costs(of(console, "heart-pilot"), "f1") is None
    pilot = with_accuracy(console, "heart-pilot")
    rows = (comparing.costs(of(console, pilot, "heart-disease"), "accuracy") or (0, []))[1]
    assert math.isnan(rows[0].best) and rows[0].first is None


def test_only_settings_that_differ_are_listed(console: Service, federation: Federation) -> None:
    federation.add_run("other", seed=8, train={"epochs": 2, "batch_size": 32, "lr": 0.1})
    found = comparing.differing_settings(of(console, "heart-disease", "other"))
    assert found == [("seed", ["7", "8"]), ("train.lr", ["0.05", "0.1"])]


def test_a_logarithmic_axis_leaves_out_what_is_not_positive() -> None:
    points = [svg.Point(x=float(i), y=y) for i, y in enumerate((100.0, 10.0, 0.0, 1.0))]
    picture = str(svg.line([svg.Series(name="s", points=points)], label="l", x_range=(0, 3), log=True))
    ticks = re.findall(r'text-anchor="end" font-size="11">([^<]+)<', picture)
    assert ticks == ["1", "2", "5", "10", "20", "50", "100"]
    assert picture.count("M") == 4  # two line segments, each with its area
    heights = [float(y) for y in re.findall(r'<circle cx="[\d.]+%" cy="([\d.]+)" r="4"', picture)]
    # logarithmic: 1, 10 and 100 have equal distances
    assert heights[2] - heights[1] == pytest.approx(heights[1] - heights[0], abs=0.1)


def test_a_logarithmic_axis_over_little_has_round_numbers() -> None:
    assert [round(10**tick, 6) for tick in svg.log_ticks(-0.37, -0.16)] == [0.45, 0.5, 0.55, 0.6, 0.65]


def test_of_several_lines_each_point_is_pointed_at_for_itself(admin: TestClient) -> None:
    page = admin.get(BOTH).text
    assert page.count('<rect class="hit"') == 0 and page.count('<circle class="hit"') > 20
    assert "secure aggregation false, version 12:" in page and "secure aggregation true, version 17:" in page


def test_runs_are_compared_over_versions_seconds_and_bytes(viewer: TestClient) -> None:
    assert "2 runs over versions" in viewer.get(BOTH).text
    assert "2 runs over seconds" in viewer.get(f"{BOTH}&by=seconds").text
    assert " MB<" in viewer.get(f"{BOTH}&by=bytes&scale=log").text
    assert "secure.on" in viewer.get(BOTH).text
    assert viewer.get(f"{BOTH}&by=wish").status_code == 422
    assert viewer.get("/runs/compare?id=nothing").status_code == 404


def test_the_list_to_compare_from_needs_no_run_and_takes_four(admin: TestClient, federation: Federation) -> None:
    assert 'type="checkbox"' in admin.get("/runs/compare").text
    for n in range(3):
        federation.add_simulation(f"more-{n}", 1)
    page = admin.get("/runs/compare?" + "&".join(f"id={run.id}" for run in federation.store.runs.all())).text
    assert page.count(" checked>") == 4 and "the first 4 are shown" in page


def test_the_list_is_filtered_by_name_state_and_task(viewer: TestClient) -> None:
    def shown(query: str) -> list[str]:
        return re.findall(r'<th scope="row"><a href="/runs/([^"]+)"', viewer.get(f"/runs?{query}").text)

    assert len(shown("")) == 3
    assert shown("name=Pilot") == ["heart-pilot"]
    assert shown("state=failed&task=heart-disease") == ["heart-first-try"]
    assert shown("name=pilot&state=failed") == []
    assert 'data-live="/live?page=runs&amp;run=state%3Dfailed"' in viewer.get("/runs?state=failed").text


def test_the_list_has_pages_sorted_columns_and_an_address_to_share(viewer: TestClient, federation: Federation) -> None:
    for n in range(60):
        federation.add_simulation(f"more-{n}", 1)
    page = viewer.get("/runs?task=heart-disease&column=train.lr&column=best.accuracy&column=none").text
    assert page.count('name="id"') == 50 and "63 runs" in page
    more = re.search(r'<a href="/runs\?([^"]+)" rel="next"', page)
    assert more is not None
    rest = viewer.get("/runs?" + more[1].replace("&amp;", "&")).text
    assert (
        rest.count('name="id"') == 13
        and "<code>train.lr</code></th>" in rest
        and "Best accuracy" in rest
        and "0.05" in rest
    )
    title = '<th scope="col" class="num" aria-sort="descending"><a href="/runs?sort=best.accuracy&amp;'
    assert title in viewer.get("/runs?sort=-best.accuracy&column=best.accuracy").text
    assert viewer.get("/runs?sort=wish").status_code == 422


def test_the_scale_of_a_runs_charts_is_chosen_and_stays_live(viewer: TestClient) -> None:
    assert "/live?page=run&amp;run=heart-disease" in viewer.get("/runs/heart-disease").text
    page = viewer.get("/runs/heart-disease?scale=log").text
    assert "/live?page=run-log&amp;run=heart-disease" in page
    assert '<a href="?scale=log" aria-current="true">' in page


def test_values_that_were_measured_without_a_client_are_marked(
    console: Service, federation: Federation, admin: TestClient
) -> None:
    federation.add_run("whole", 3)
    federation.add_run("partial")
    for _ in range(3):
        federation.play_round("partial", lost=("va",))
    assert comparing.left_out(of(console, "whole", "partial"), "accuracy") == {"partial": ["va"]}
    assert comparing.left_out(of(console, "whole"), "accuracy") == {}
    assert "version of partial was measured without va." in admin.get("/runs/compare?id=whole&id=partial").text
