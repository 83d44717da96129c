"""The sites that differ from the others in a run: by their task's code, or because they have no training data."""

from __future__ import annotations

from collections import Counter

from sqlalchemy import select, update

from murmur.protocol.messages import TASK_TERMS
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.recipe import Recipe

from .sql.database import Database
from .tables import client, run


class RunSites:
    def __init__(self, db: Database) -> None:
        self._db = db

    def review(self, run_id: str, recipe: Recipe, *, trains: bool = False, record: bool = True) -> dict[str, Reason]:
        """Record the online sites whose code differs, and return those that can't join the next round, with why."""
        code = client.c.info[("code", recipe.task)].as_string()
        online = [client.c.state == "active", client.c.expected_at > self._db.clock()]
        online += [client.c.id.in_(recipe.cohort.clients)] if recipe.cohort.clients else []
        online += [client.c.id.not_in(recipe.cohort.hold_out)] if recipe.cohort.hold_out else []
        with self._db.read() as c:
            before, test_only = c.execute(select(run.c.task_code, run.c.test_only).where(run.c.id == run_id)).one()
            usual = recipe.task_sha256 or (before["code"] if before else "")
            codes = {name: of for name, of in c.execute(select(client.c.id, code).where(*online, code != usual))}
            usual = usual or max((counts := Counter(sorted(codes.values()))), key=counts.__getitem__, default="")
            unfit = {name: of for name, of in codes.items() if not of.startswith(recipe.task_sha256)}
            if recipe.task_sha256 or recipe.task_options:
                for name, info in c.execute(select(client.c.id, client.c.info).where(*online)):
                    if recipe.task in info.get("tasks", ()) and TASK_TERMS not in info.get("knows", ()):
                        unfit[name] = ""
        others = {name: of for name, of in codes.items() if of != usual and not recipe.task_sha256} | unfit
        now = {"code": usual, "other_code": (before["other_code"] if before else {}) | others}
        if record and (usual or others) and now != before:
            with self._db.write() as t:
                t.execute(update(run).where(run.c.id == run_id).values(task_code=now))
        reasons = {name: Why.TASK_DIFFERS() if of else Why.AGENT_TOO_OLD() for name, of in unfit.items()}
        return dict.fromkeys((test_only or ()) if trains else (), Why.NO_TRAINING_DATA()) | reasons

    def add_test_only(self, run_id: str, name: str) -> None:
        """Leave a site out of the run's next training rounds."""
        with self._db.write() as t:
            names = t.scalar(select(run.c.test_only).where(run.c.id == run_id).with_for_update()) or ()
            t.execute(update(run).where(run.c.id == run_id).values(test_only=sorted({*names, name})))
