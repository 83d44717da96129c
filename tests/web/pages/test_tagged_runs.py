"""The compare page for the runs with a tag."""

from typing import Any

from fastapi.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store.attempts import Key
from murmur.web.pages.tagged_runs import compare_tagged

from ..federation import Federation


def add_run(federation: Federation, id: str, seed: int, accuracy: float | None, **changes: Any) -> None:
    """Add a simulation that only measures, with the tag "paper". Without an accuracy, it fails."""
    federation.now += 1
    federation.add_simulation(id, 0, seed=seed, rounds=0, tags=["paper"], **{"name": "paper"} | changes)
    if accuracy is None:
        federation.store.simulations.fail(id, 1, "the update is not finite")
    else:
        federation.store.simulations.finish(Key(id, 1, 1), 1, {"accuracy": (100 * accuracy, 100)})


def test_runs_that_differ_only_in_their_seed_are_averaged(federation: Federation, viewer: TestClient) -> None:
    add_run(federation, "replaced", 0, 0.1, description="fedavg")
    for seed, (fedavg, ours) in enumerate([(0.5, 0.6), (0.7, None)]):
        add_run(federation, f"fedavg-{seed}", seed, fedavg, description="fedavg")
        scaffold = {"name": "scaffold", "population": 4, "population_weight": 900 + seed}  # counted from the data
        add_run(federation, f"ours-{seed}", seed, ours, description="<ours>", strategy=scaffold)

    html = viewer.get("/runs/compare?tag=paper&target=0.6").text
    assert "0.6000 ± 1.2706" in html and "+0.1000 (1 seed)" in html and "only 1 of 2 seeds" in html
    assert "&lt;ours&gt;, seed 1, has no result: the update is not finite" in html and "<ours>" not in html
    assert "same settings and seed: 1 run" in html and 'class="band"' in html
    assert "−0.1000" in viewer.get("/runs/compare", params={"tag": "paper", "first": "<ours>"}).text
    assert 'href="/runs/compare?tag=paper"' in viewer.get("/runs/ours-0").text

    for query, status in {"tag=pape": 404, "tag=paper&target=nan": 422, "tag=paper&metric=a:b": 422}.items():
        assert viewer.get(f"/runs/compare?{query}").status_code == status


def test_runs_with_other_settings_are_not_mixed(federation: Federation, console: Service) -> None:
    add_run(federation, "slow", 0, 0.5, description="fedavg", train={"lr": 0.01})
    add_run(federation, "fast", 1, 0.7, description="fedavg", train={"lr": 0.1})
    tagged = compare_tagged(console, "paper", metric="", first="", target="", best=False)
    assert list(tagged.runs) == ["fedavg, train.lr 0.01", "fedavg, train.lr 0.1"]

    by_description = compare_tagged(console, "paper", metric="", first="fedavg", target="", best=False)
    assert next(iter(by_description.runs)) == "fedavg, train.lr 0.1"  # the newest


def test_a_guessed_direction_is_stated_and_decides_no_target(federation: Federation, viewer: TestClient) -> None:
    federation.add_simulation("gap", 0, rounds=0, tags=["paper"])
    federation.store.simulations.finish(Key("gap", 1, 1), 1, {"gap": (30.0, 100)})

    assert "A higher gap is assumed to be better" in viewer.get("/runs/compare?tag=paper").text
    for query in ("target=0.5", "best=true"):
        refusal = viewer.get(f"/runs/compare?tag=paper&{query}")
        assert refusal.status_code == 422 and "gap:min" in refusal.text
        assert viewer.get(f"/runs/compare?tag=paper&{query}&metric=gap:min").status_code == 200
