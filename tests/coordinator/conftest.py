import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from murmur.coordinator.api.http import Parts
from murmur.coordinator.app import create_app
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import Store
from murmur.coordinator.store.heartbeats import ClientSeen
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import write_file

from .. import postgres
from .harness import MODEL, Agent, World
from .http_agents import BASE, PLAIN, Caller, enrolled, tick

numbers = count()


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[str]:
    with postgres.server() as url:
        yield url


@pytest.fixture(scope="session")
def postgres_template(postgres_server: str) -> Iterator[str]:
    """The name of a migrated database that serves as a template."""
    name = f"migrated{os.getpid()}"
    with postgres.database(postgres_server, name) as url:
        Store(url, clock=lambda: 0.0).close()
        yield name


@pytest.fixture(params=["sqlite", "postgres"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The URL of an empty database: each test runs on both kinds."""
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path / 'murmur.db'}"
        return
    if postgres.binaries() is None:
        pytest.skip("no PostgreSQL server is installed (Debian: apt-get install postgresql)")
    server, template = (request.getfixturevalue(f"postgres_{what}") for what in ("server", "template"))
    with postgres.database(server, f"test{os.getpid()}_{next(numbers)}", template) as url:
        yield url


@pytest.fixture
def world(tmp_path: Path, database: str) -> Iterator[World]:
    world = World(tmp_path, database)
    yield world
    world.store.close()


@pytest.fixture
def agents(world: World) -> list[Agent]:
    return [world.agent(name) for name in ("a", "b", "c", "d")]


@pytest.fixture
def callers(http: TestClient, parts: Parts) -> list[Caller]:
    """Three organizations with an assignment each, in a plain round that is collecting."""
    made = [enrolled(http, parts, name) for name in "abc"]
    for caller in made:
        parts.store.heartbeats.note([ClientSeen(caller.name, {})], [])
    with parts.blobs.new() as path:
        write_file(path, {t.name: np.zeros(t.shape, np.float32) for t in MODEL.tensors}, MODEL)
        size, sha256 = path.stat().st_size, parts.blobs.adopt(path)
    parts.store.runs.start("run", parse_recipe(PLAIN), sha256=sha256, size=size, by="admin")
    tick(parts)
    return made


@pytest.fixture
def http(tmp_path: Path) -> Iterator[TestClient]:
    """The real app without its lifespan, so that only tests advance the rounds."""
    app = create_app(Settings(data=tmp_path, insecure_http=True))
    yield TestClient(app, base_url=BASE)
    app.state.parts.store.close()


@pytest.fixture
def parts(http: TestClient) -> Parts:
    return http.app.state.parts  # pyright: ignore


@pytest.fixture
def app(tmp_path: Path) -> Iterator[FastAPI]:
    """An app with a run; only tests advance the rounds."""
    app = create_app(Settings(data=tmp_path, insecure_http=True))
    parts: Parts = app.state.parts
    with parts.blobs.new() as path:
        write_file(path, {t.name: np.zeros(t.shape, np.float32) for t in MODEL.tensors}, MODEL)
        size, sha256 = path.stat().st_size, parts.blobs.adopt(path)
    parts.store.runs.start("run", parse_recipe(PLAIN), sha256=sha256, size=size, by="ada")
    yield app
    parts.store.close()
