"""Starting a run with a large model: in pieces, through a proxy's limit, and without one request that takes minutes."""

import hashlib
import threading
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from fastapi import FastAPI

from murmur.client import Access, Client, model_upload
from murmur.coordinator.api.http import Parts
from murmur.coordinator.service.long_calls import LongCalls
from murmur.protocol.errors import BadUpdate, TooLarge
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, write_file

from ..http_agents import caller

pytestmark = pytest.mark.slow

RECIPE = parse_recipe({"name": "big", "task": "t", "secure": {"on": False}})


def model(folder: Path, numbers: int) -> Path:
    path = folder / "model.safetensors"
    write_file(path, {"w": np.arange(numbers, dtype=np.float32)}, Layout((TensorSpec("w", "F32", (numbers,)),)))
    return path


class Through(Client):
    """The Python client over an app in this process; `pass_on` may change what comes and goes, as a proxy does."""

    def __init__(self, app: FastAPI, pass_on: Any = None, who: str = "ada") -> None:
        super().__init__(Access(url="http://127.0.0.1:1", token="none"))
        admin = caller(app, who, "admin")
        self.asked: list[tuple[str, str, int]] = []

        def send(request: httpx.Request) -> httpx.Response:
            body = request.read()
            self.asked.append((request.method, request.url.path, len(body)))
            headers = {k: v for k, v in request.headers.items() if k not in ("authorization", "host")}
            ask = lambda: admin.request(request.method, request.url.raw_path.decode(), content=body, headers=headers)  # noqa: E731
            found = pass_on(request, body, ask) if pass_on else ask()
            return httpx.Response(found.status_code, headers=found.headers, content=found.content)

        self._http = httpx.Client(base_url="http://127.0.0.1:1", transport=httpx.MockTransport(send))


def test_a_model_comes_in_pieces_and_once(app: FastAPI, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(model_upload, "PIECE_BYTES", 1000)
    path, client = model(tmp_path, 1000), Through(app)
    run = client.start_run(RECIPE, path, code="ab" * 32)
    assert client.run(run).run.name == "big"
    pieces = [size for method, _, size in client.asked if method == "PATCH"]
    assert sum(pieces) == path.stat().st_size and max(pieces) == 1000
    client.asked.clear()
    client.start_run(RECIPE, path)
    assert not [method for method, *_ in client.asked if method == "PATCH"]  # the coordinator has it


def test_pieces_become_smaller_where_a_proxy_refuses_them(
    app: FastAPI, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(model_upload, "PIECE_BYTES", 4000)
    monkeypatch.setattr(model_upload, "LEAST_PIECE_BYTES", 500)

    def proxy(limit: int) -> Any:
        refuse = httpx.Response(413, text="<html>Request Entity Too Large</html>")
        return lambda request, body, ask: refuse if request.method == "PATCH" and len(body) > limit else ask()

    path = model(tmp_path, 2000)
    client = Through(app, proxy(1000))
    client.start_run(RECIPE, path)
    assert [size for method, _, size in client.asked if method == "PATCH"][:3] == [4000, 2000, 1000]
    with pytest.raises(TooLarge, match="client_max_body_size"):
        Through(app, proxy(100), "eve").start_run(RECIPE, model(tmp_path, 3000))


def test_an_answer_that_is_lost_costs_nothing(app: FastAPI, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(model_upload, "PIECE_BYTES", 3000)
    monkeypatch.setattr(model_upload, "PAUSE_S", 0)
    lost: set[str] = set()

    def line(request: httpx.Request, body: bytes, ask: Any) -> Any:
        found = ask()
        what = f"{request.method} {request.url.path.rpartition('/')[0]}"
        if request.method != "GET" and what not in lost and not request.url.path.endswith("/uploads"):
            lost.add(what)
            raise httpx.ReadError("the connection broke")
        return found

    client = Through(app, line)
    run = client.start_run(RECIPE, model(tmp_path, 2000))
    assert len(lost) == 3 and [r.id for r in client.runs() if r.name == "big"] == [run]


def test_work_that_takes_long_is_asked_for_again(app: FastAPI, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    parts: Parts = app.state.parts
    parts.service.long_calls = LongCalls(wait_s=0.01)
    finish, slow = parts.blobs.finish, threading.Event()

    def finishing(part: str, sha256: str) -> Path:
        slow.wait(10)
        return finish(part, sha256)

    monkeypatch.setattr(parts.blobs, "finish", finishing)
    client = Through(app, lambda request, body, ask: (len(client.asked) > 6 and slow.set(), ask())[1])
    client.start_run(RECIPE, model(tmp_path, 10))
    assert sum(path.endswith("/complete") for _, path, _ in client.asked) > 3


def test_an_invalid_model_is_refused(app: FastAPI, tmp_path: Path):
    path = tmp_path / "x"
    path.write_bytes(b"no model")
    with pytest.raises(BadUpdate):
        Through(app).start_run(RECIPE, path)
    vera, digest = caller(app, "vera", "viewer"), hashlib.sha256(b"").hexdigest()
    assert vera.post("/v1/admin/uploads", json={"sha256": digest, "size": 1}).status_code == 403
