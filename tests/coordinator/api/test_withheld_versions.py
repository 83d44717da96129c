"""Who can download the intermediate sums of a study."""

import numpy as np
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import update

from murmur.coordinator.api.http import Parts
from murmur.coordinator.store import tables
from murmur.coordinator.store.access.credentials import MACHINE_TOKEN
from murmur.coordinator.store.results import add_version
from murmur.protocol.errors import Conflict
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.run_kinds import SHARED
from murmur.protocol.tensors import Layout, TensorSpec, write_file
from murmur.protocol.views.account_names import OPERATOR
from murmur.protocol.views.roles import Account

from ..http_agents import BASE, caller

pytestmark = pytest.mark.release

SUMS = Layout((TensorSpec("sums", "F32", (1,)),))


def add_sums(parts: Parts, n: int) -> str:
    with parts.blobs.new() as path:
        write_file(path, {"sums": np.full(1, n, np.float32)}, SUMS)
        size = path.stat().st_size
        sha256 = parts.blobs.adopt(path)
    with parts.store.db.write() as transaction:
        version = {"run": "run", "n": n, "sha256": sha256, "bytes": size, "contributors": [], "optimizer": None}
        add_version(transaction, version)
    return sha256


def change_run(parts: Parts, **values: object) -> None:
    with parts.store.db.write() as transaction:
        transaction.execute(update(tables.run).values(**values))


def test_only_the_machines_token_gets_the_sums_that_an_ended_run_has_kept(app: FastAPI):
    parts: Parts = app.state.parts
    recipe = parse_recipe({"name": "t", "task": "t", "strategy": {"name": SHARED}})
    change_run(parts, recipe=recipe.model_dump(mode="json"))
    intermediate = add_sums(parts, 1)
    add_sums(parts, 2)

    def of_operator(**settings: str) -> TestClient:
        token = parts.people.api_token(None, lifetime_s=60, **settings).token
        return TestClient(app, base_url=BASE, headers={"Authorization": f"Bearer {token}"})

    machine = of_operator(label=MACHINE_TOKEN)
    ada = caller(app, "ada", "admin")
    made = ada.post("/v1/admin/tokens", json={"name": MACHINE_TOKEN}).json()
    namesake = TestClient(app, base_url=BASE, headers={"Authorization": f"Bearer {made['token']}"})
    others = [ada, namesake, of_operator(label="notebook")]

    def status(asker: TestClient) -> int:
        return asker.get(f"/v1/admin/models/{intermediate}").status_code

    assert status(machine) == 404

    change_run(parts, state="finished")  # as early builds ended a run, without deleting versions
    assert status(machine) == 200
    assert [status(asker) for asker in others] == [404] * 3


def test_the_operators_session_cannot_create_a_second_machine_token(app: FastAPI):
    parts: Parts = app.state.parts
    session = Account(id=OPERATOR, name=OPERATOR, role="admin", credential="0" * 12)
    with pytest.raises(Conflict, match="is reserved"):
        parts.service.make_token(session, label=MACHINE_TOKEN, days=1, role="viewer")
