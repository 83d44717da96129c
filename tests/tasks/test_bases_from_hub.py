"""`murmur base get` and Hugging Face's library, against a small hub on loopback."""

import hashlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest

pytest.importorskip("huggingface_hub")
pytestmark = pytest.mark.release
OLD, NEW = "a" * 40, "b" * 40
COMMITS = {"main": NEW, NEW: NEW, OLD: OLD}
Get = Callable[..., tuple[int, str]]


def files_of(commit: str) -> dict[str, bytes]:
    return {"config.json": b"{}", "model.safetensors": commit.encode(), "README.md": b"license: mit"}


class Hub(BaseHTTPRequestHandler):
    """Has lab/open, lab/gated and lab/private. It lists the gated model's files even without a token."""

    def do_GET(self) -> None:
        path = urlsplit(self.path).path.removeprefix("/api/models")
        _, _owner, model, action, revision, *file = path.split("/")
        has_token = self.headers.get("authorization") == "Bearer invented"
        if model == "private" and not has_token:
            return self.answer(401, b"", {"X-Error-Code": "RepoNotFound"})
        if model == "gated" and action == "resolve" and not has_token:
            return self.answer(401, b"", {"X-Error-Code": "GatedRepo"})
        if revision not in COMMITS:
            return self.answer(404, b"", {"X-Error-Code": "RevisionNotFound"})

        commit = COMMITS[revision]
        files = files_of(commit)
        ids = {name: hashlib.sha1(content).hexdigest() for name, content in files.items()}
        if action == "resolve":
            return self.answer(200, files[file[0]], {"X-Repo-Commit": commit, "ETag": ids[file[0]]})
        tree = [{"type": "file", "path": name, "size": len(files[name]), "oid": ids[name]} for name in files]
        info = {"id": f"lab/{model}", "sha": commit, "siblings": [{"rfilename": name} for name in files]}
        self.answer(200, json.dumps(tree if action == "tree" else info).encode(), {})

    do_HEAD = do_GET

    def answer(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def get(tmp_path: Path) -> Iterator[Get]:
    """A function that runs the command, and returns its exit code and its error."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variables = {
            "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "HF_HOME": str(tmp_path / "home"),
            "HF_HUB_OFFLINE": "0",
            "HF_HUB_ETAG_TIMEOUT": "10",  # the library's default, whatever this machine has set
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }

        def run(*arguments: str, token: str = "") -> tuple[int, str]:
            # A new process, because the library reads HF_ENDPOINT when it is imported.
            command = [sys.executable, "-m", "murmur", "base", "get", *arguments, "--bases", tmp_path]
            environment = os.environ | variables | {"HF_TOKEN": token}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
            return done.returncode, " ".join(done.stderr.split())

        yield run
        server.shutdown()


@pytest.mark.parametrize(("name", "remedy"), [("lab/gated", "Accept its terms"), ("lab/private", "Check the name")])
def test_a_gated_or_private_model_needs_a_token(get: Get, name: str, remedy: str):
    code, error = get(name)
    assert code == 1 and remedy in error and "HF_TOKEN" in error
    assert get(name, token="invented")[0] == 0


def test_a_revision_is_downloaded_and_never_confused_with_the_installed_one(get: Get, tmp_path: Path):
    assert "no such revision" in get("lab/open", "--revision", "v9")[1]
    assert get("lab/open", "--revision", OLD)[0] == 0
    assert (tmp_path / "lab--open" / "model.safetensors").read_text() == OLD
    assert "delete it first" in get("lab/open", "--revision", NEW)[1]
