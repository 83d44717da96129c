"""Gives a code and values to the reasons that were stored only as text: old rows, and what an epsilon means."""

import re
from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0039"
down_revision = "0038"

# The code of each wording. The first one that matches counts.
WORDINGS = {
    "privacy_refusal:{refusal}: {why}": "site_refused",
    "{error}: {why}": "site_failed",
    "not heard for {s} s while {state}": "no_contact",
    "no progress for {s} s while {state}": "no_progress",
    "the round had enough updates before this one came": "late",
    "its update counts; enough others signed the list of participants before it": "unsigned",
    "its group {n} was {why}": "group_lost",
    "dropped: {why}": "dropped",
    "left out of the sum: {why}": "left_out",
    "refused: {why}": "update_refused",
    "it got through a part of its work, which does not count": "partial_work",
    "its update began from too old a version": "stale_update",
    "it left in the midst of its work": "left",
    "its hours ended in the midst of its work": "went_offline",
    "it crashed in the midst of its work": "crashed",
    "{n} groups left while {state}, {needed} needed": "groups_left",
    "{n} clients left while {state}, {needed} needed": "clients_left",
    "no client trained on a single example": "no_examples",
    "round {n} failed {attempts} times (cohort.attempts), at last because {why}": "round_failed",
    "paused by {by}": "paused_by",
    "stopped by {by}": "stopped_by",
    "the run was stopped by {by}": "run_stopped",
    "its process was killed": "killed",
    "interrupted ({what}): murmur simulate --resume {run} goes on": "interrupted",
    "{why} With {n} clients, the noise in the sum is {times} times the largest update of one client{_}": "few_clients",
    "Client-level: {_}": "client_level",
    "the coordinator sees the sum without noise and is trusted to add it": "trusted_coordinator",
    "all clients in a sum add their part of the noise and keep it to themselves": "all_add_noise",
    "all clients in a sum but {n} add their part of the noise and keep it to themselves": "most_add_noise",
    "every client runs the agreed software, which clips its update": "clients_clip",
    "the coordinator sees single updates; it refuses those above the bound": "coordinator_checks",
    "epsilon covers the models, but not the cohort's metrics or who took part": "models_only",
    "epsilon assumes no amplification by sampling": "no_amplification",
    "neighbours differ in {what}: present or absent": "add_or_remove",
    "neighbours differ in {what}: replaced by another": "replace",
    "one client's whole participation": "one_client",
    "one training example": "one_example",
    "who was sampled stays secret, also from those who are sampled": "secret_sample",
}
VALUE_PATTERNS = {"why": ".*", "_": ".*", "error": "[a-z]+(?:_[a-z]+)+", "n": r"\d+"}
MOST_NESTED = 4  # a text may come from anyone


def upgrade() -> None:
    connection = op.get_bind()
    for name in ("run", "attempt", "assignment"):
        table = sa.table(name, sa.column("reason", sa.Text), sa.column("reason_data", sa.JSON(none_as_null=True)))
        lacks_code = table.c.reason_data.is_(None)
        for text in connection.scalars(sa.select(table.c.reason).where(lacks_code).distinct()).all():
            if data := parse(text):
                connection.execute(table.update().where(lacks_code, table.c.reason == text).values(reason_data=data))

    event = sa.table("event", sa.column("id"), sa.column("data", sa.JSON))
    lacks_code = (event.c.data["reason"].as_string() != "", event.c.data["reason_data"].as_string().is_(None))
    for event_id, facts in connection.execute(sa.select(event).where(*lacks_code)).all():
        if data := parse(facts["reason"]):
            connection.execute(event.update().where(event.c.id == event_id).values(data=facts | {"reason_data": data}))

    run = sa.table("run", sa.column("id"), sa.column("epsilon", sa.JSON(none_as_null=True)))
    for run_id, spent in connection.execute(sa.select(run).where(run.c.epsilon.is_not(None))).all():
        texts = {
            "meaning": _with_code(spent.get("meaning", "")),
            "assumptions": [*map(_with_code, spent["assumptions"])],
        }
        connection.execute(run.update().where(run.c.id == run_id).values(epsilon=spent | texts))


def _with_code(text: str) -> str | dict[str, Any]:
    data = parse(text)
    return {"text": text, "data": data} if data else text


def parse(text: str, depth: int = 0) -> dict[str, Any] | None:
    for wording, code in WORDINGS.items():
        if match := re.fullmatch(_pattern(wording), text, re.DOTALL):
            values: dict[str, Any] = match.groupdict()
            values.pop("_", None)  # the part of a wording that has changed between releases
            for name in values.keys() & {"why", "what"} if depth < MOST_NESTED else ():
                values[name] = parse(values[name], depth + 1) or values[name]
            return {"code": code, "values": values}
    return None


def _pattern(wording: str) -> str:
    first_text, *parts = re.split(r"\{(\w+)\}", wording)
    pattern = re.escape(first_text)
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        pattern += f"(?P<{name}>{VALUE_PATTERNS.get(name, '[^:]+?')}){re.escape(text)}"
    return pattern
