"""The pages of a simulated run: parts that are omitted, and texts that differ from a real run's."""

from typing import Any

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store.attempts import Key
from murmur.web.pages.compare import prepare_runs
from murmur.web.run.world import world

from .federation import HOSPITALS, Federation

pytestmark = pytest.mark.slow

RUN = "virtual"


def test_the_name_of_a_virtual_client_is_not_a_link(admin: TestClient, federation: Federation) -> None:
    federation.add_simulation(RUN, 8)
    for run, linked in (("heart-pilot", True), (RUN, False)):
        for page in (f"/runs/{run}/sites", f"/runs/{run}/rounds/8", f"/runs/{run}/versions/8"):
            html = admin.get(page).text
            assert "cleveland" in html
            assert ("/clients/" in html) == linked, page


def test_a_simulation_without_a_process_is_interrupted_and_shows_how_to_resume_it(
    admin: TestClient, federation: Federation
) -> None:
    federation.add_simulation(RUN, 2)
    federation.store.simulations.mark_abandoned(RUN)
    why = "interrupted (its process was killed): continue with murmur simulate --resume virtual"
    for page in ("/", "/runs", "/runs/virtual"):
        html = admin.get(page).text
        assert "Interrupted</span>" in html and why[1:] in html, page
    assert f"Simulation {why}" in admin.get("/runs/virtual/events").text
    assert "Clients may deliver" not in html
    link = '<a href="/runs/virtual"'
    assert link in admin.get("/runs?state=interrupted").text and link not in admin.get("/runs?state=paused").text
    admin.cookies.set("murmur-language", "zh-Hans")
    assert "已中断（其进程被终止）：murmur simulate --resume virtual 可继续" in admin.get("/runs").text


def simulated_round(n: int) -> dict[str, Any]:
    """Round n in a simulated world: 100 s, 1 MB to the clients, 0.5 MB from them. va is lost in round 9."""
    clients = {name: ["left" if (name, n) == ("va", 9) else "heard", 125_000] for name in HOSPITALS}
    for record in clients.values():
        record += [100.0 * (n - 1) + seconds for seconds in (0, 10, 90, 100)]
    times = {"begins_s": 100.0 * (n - 1), "ends_s": 100.0 * n}
    return times | {"down_bytes": 10**6, "up_bytes": 5 * 10**5, "clients": clients}


def test_simulated_time_replaces_real_time(console: Service, admin: TestClient, federation: Federation) -> None:
    federation.add_simulation(RUN, 12, rounds=12, worlds=[simulated_round(n) for n in range(1, 13)])
    federation.store.simulations.finish(Key(RUN, 13, 1), 1, {})
    rounds = console.run(RUN).rounds
    found = world(console.run(RUN), rounds)
    assert found is not None
    assert (found.seconds, found.down_bytes, found.up_bytes, found.never) == (1200, 12 * 10**6, 6 * 10**6, 0)
    assert found.jain == pytest.approx(47**2 / (4 * (3 * 12**2 + 11**2)))  # va was lost once in twelve rounds
    html = admin.get(f"/runs/{RUN}").text
    assert "Timeline of round 12 in simulated time" in admin.get(f"/runs/{RUN}/sites").text
    assert "12.0 MB to the clients, 6.0 MB from them" in html
    rounds_page = admin.get(f"/runs/{RUN}/rounds").text
    assert "Simulated time" in rounds_page and "until 20 min" in rounds_page
    assert "after 3 min 20 s" in html  # version 2, in the chart
    page = admin.get(f"/runs/{RUN}/rounds/8").text
    assert "took 1 min 40 s of simulated time, until 13 min 20 s of the run" in page
    (run,) = prepare_runs([console.run(RUN)], [console.versions(RUN)])
    assert (run.seconds, run.bytes) == (1200, 18 * 10**6)
    detail = console.run("heart-pilot")
    assert world(detail, detail.rounds) is None
