"""Agents announce their policy in their info, and runs whose rules this release lacks get a mark."""

from typing import Any

import sqlalchemy as sa
from alembic import op

from murmur.protocol.encoding import sha256_hex

revision = "0038"
down_revision = "0037"

ANALYSIS_REVISIONS = {
    "curves": 7,
    "network": 7,
    "regression": 10,
    "statistics": 7,
    "survival": 6,
    "table": 6,
    "trees": 7,
}
FIRST_POWER_OF_CHOICE = "a22f0086f6f4ed94095299ca34717a8ebdffa9c4f6a3ef7855e23ed607387a91"

client = sa.table("client", sa.column("id"), sa.column("info", sa.JSON), sa.column("expected_at"))
run = sa.table("run", sa.column("id"), sa.column("recipe", sa.JSON), sa.column("task_code", sa.JSON))
attempt = sa.table("attempt", *map(sa.column, ("run", "threshold", "closed_at")), sa.column("long_block", sa.Boolean))


def upgrade() -> None:
    connection = op.get_bind()
    for name, info in connection.execute(sa.select(client.c.id, client.c.info)).all():
        if info:  # its agent is offline until it polls with this release's protocol
            connection.execute(
                client.update().where(client.c.id == name).values(info=_new_info(info), expected_at=None)
            )

    is_open_with_short_block = (attempt.c.closed_at.is_(None), attempt.c.threshold > 0, sa.not_(attempt.c.long_block))
    with_short_block = set(connection.scalars(sa.select(attempt.c.run).where(*is_open_with_short_block)))
    for run_id, recipe, facts in connection.execute(sa.select(run)).all():
        if run_id in with_short_block or _has_earlier_rules(recipe):
            marked_facts = (facts or {}) | {"has_earlier_rules": True}
            changes = {"recipe": _with_timetable(recipe), "task_code": marked_facts}
            connection.execute(run.update().where(run.c.id == run_id).values(changes))


def _new_info(info: dict[str, Any]) -> dict[str, Any]:
    """Give the words of the header Murmur-Knows their own fields."""
    words = info.get("knows", [])
    policy = {
        "compare_metrics": "compare" in words or "rounds" not in words,  # before that word, no site could hide metrics
        "create_models": "create" in words,
        "require_waiting": "waiting" in words,
        "totals_agreed": [word.partition(":")[2] for word in words if word.startswith("totals_agreed:")],
    }
    algorithms = dict(word.split("=") for word in words if "=" in word)
    kept = {name: value for name, value in info.items() if name not in ("knows", "features", "defaults")}
    return kept | {"protocol": 1, "policy": policy, "algorithms": algorithms}


def _has_earlier_rules(recipe: dict[str, Any]) -> bool:
    strategy = recipe.get("strategy", {})
    name = strategy.get("name", "")
    sha256 = strategy.get("sha256", "")
    if name.startswith("study."):
        current_revision = ANALYSIS_REVISIONS.get(name.removeprefix("study."))
        return sha256 != sha256_hex(f"murmur algorithm {name}, revision {current_revision}".encode())
    if sha256:
        return sha256 == FIRST_POWER_OF_CHOICE

    has_two_masked_sums = name == "scaffold" and recipe["secure"]["on"] and strategy.get("variant", name) == name
    lacks_count = name == "auto" and "timetable" not in recipe
    return has_two_masked_sums or lacks_count


def _with_timetable(recipe: dict[str, Any]) -> dict[str, Any]:
    """Write down how release 0.6.0 has divided the epochs of `auto`."""
    epochs = recipe["train"].get("total_epochs")
    if not epochs or "timetable" in recipe:
        return recipe
    return recipe | {"timetable": {"rounds_per_epoch": max(1, recipe["rounds"] // epochs)}}
