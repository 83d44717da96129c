"""Views of a run as the admin API returns them."""

from datetime import UTC, datetime
from typing import Any

from murmur.protocol.recipe import Recipe
from murmur.protocol.views import RunDetail, RunView

AT = datetime(2026, 3, 2, 9, tzinfo=UTC)


def view(state: str = "running", **values: Any) -> RunView:
    recipe = Recipe(name="r", task="t", rounds=values.get("rounds", 2))
    given = {"id": "r", "name": "r", "state": state, "recipe": recipe, "round": 1, "rounds": 2}
    return RunView.model_validate(given | {"version": 1, "created_at": AT, "finished_at": None} | values)


def detail_of(**values: Any) -> RunDetail:
    points = [{"version": n, "name": "accuracy", "value": v, "count": 10} for n, v in enumerate((0.5, 0.75, 1.0))]
    parts = [
        {"client": "bay", "state": "working", "phase": "training", "step": 3, "steps": 12},
        {"client": "[va]", "state": "dropped", "reason": "no contact for 60 s"},
    ]
    current = {"n": 2, "kind": "train", "attempt": 1, "state": "collecting", "opened_at": AT, "closed_at": None}
    run = view(**{"round": 1, "rounds": 4} | values)
    return RunDetail.model_validate({"run": run, "current": current | {"assignments": parts}, "metrics": points})
