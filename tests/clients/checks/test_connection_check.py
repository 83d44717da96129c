"""`client check` reports every connection problem that an agent could have."""

import email.utils
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pytest

from murmur.clients.checks.connection_check import LEAST_BYTES, check_connection
from murmur.clients.identity import create_identity
from murmur.clients.settings import Settings, parse_settings
from murmur.engine.task.check_result import Report
from murmur.protocol.errors import MurmurError, NotApproved, NotAuthenticated, NotFound
from murmur.protocol.version import PROTOCOL_VERSION

from ..coordinator_double import Wire
from ..scripted import ok
from ..servers import Authority, serve


def settings(folder: Path, url: str = "http://127.0.0.1:1") -> Settings:
    folder.mkdir(exist_ok=True)
    if not (folder / "identity.pem").exists():
        create_identity(folder / "identity.pem")
    return parse_settings({"name": "alpha", "coordinator": url}, folder)


def coordinator(fails: MurmurError | None = None, *, clock_ahead_s: float = 0.0) -> Callable[[httpx.Request], Any]:
    """A coordinator whose tokens or transfers fail in one way; `taken` are the sizes that it received."""
    taken: list[int] = []

    def handle(request: httpx.Request) -> httpx.Response:
        date = email.utils.formatdate(time.time() - clock_ahead_s, usegmt=True)
        if fails is not None and (request.url.path == "/v1/token") == (not isinstance(fails, NotFound)):
            response = httpx.Response(
                fails.status, json=fails.problem(), headers={"Murmur-Protocol": str(PROTOCOL_VERSION)}
            )
        elif request.url.path == "/v1/token":
            response = ok({"token": "t", "expires_s": 600})
        elif request.method == "GET":
            content = bytes(int(request.url.params["bytes"]))
            response = httpx.Response(200, content=content, headers={"Murmur-Protocol": str(PROTOCOL_VERSION)})
        else:
            taken.append(len(request.read()))
            response = ok({"accepted": True})
        response.headers["Date"] = date
        return response

    handle.taken = taken  # pyright: ignore
    return handle


def said(
    folder: Path, handle: Callable[[httpx.Request], httpx.Response], **facts: Any
) -> tuple[dict[str, Any], Report]:
    report = Report()
    report.facts |= facts
    check_connection(settings(folder), report, transport=Wire(handle))
    return {f.subject: (f.level, f.said, f.todo) for f in report.findings}, report


def test_a_coordinator_that_answers_is_measured_with_the_models_size(tmp_path: Path):
    handle = coordinator()
    found, report = said(tmp_path, handle, model_bytes=300_000)
    assert {name: level for name, (level, *_) in found.items()} == {
        "TLS": "yellow", "coordinator": "green", "clock": "green", "bandwidth": "green",
    }  # fmt: skip
    assert handle.taken == [0, 300_000]  # pyright: ignore
    assert report.facts["down_bytes_per_s"] > 0 and report.facts["up_bytes_per_s"] > 0
    small = coordinator()
    said(tmp_path, small, model_bytes=10)
    assert small.taken == [0, LEAST_BYTES]  # pyright: ignore


@pytest.mark.parametrize(
    ("down_s", "up_s", "words"),
    [(0.5, 2.0, "2.0 MB/s down, 0.5 MB/s up"), (0.002, 0.5, "over 100.0 MB/s down, 2.0 MB/s up")],
)
def test_a_transfer_too_short_to_measure_gives_a_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, down_s: float, up_s: float, words: str
):
    monkeypatch.setattr(
        "murmur.clients.checks.connection_check._download", lambda link, size, report: down_s if size else 0.0
    )
    monkeypatch.setattr("murmur.clients.checks.connection_check._upload", lambda link, size: up_s)
    found, _ = said(tmp_path, coordinator(), model_bytes=1_000_000)
    assert found["bandwidth"][1] == f"{words}, measured with 1 MB each"


@pytest.mark.parametrize(
    ("error", "level", "words"),
    [
        (NotApproved("an admin has to approve this client's key first"), "yellow", "has not approved this client yet"),
        (NotAuthenticated(), "red", "does not accept this client"),
    ],
)
def test_a_refusal_of_the_coordinator_is_reported_with_advice(
    tmp_path: Path, error: MurmurError, level: str, words: str
):
    found, report = said(tmp_path, coordinator(error))
    at, text, todo = found["coordinator"]
    assert at == level and words in text and todo
    assert "bandwidth" not in found and report.ok == (level == "yellow")


def test_a_client_that_waits_for_approval_sees_its_fingerprint(tmp_path: Path):
    found, _ = said(tmp_path, coordinator(NotApproved("later")))
    from murmur.clients.identity import load_identity

    assert load_identity(tmp_path / "identity.pem").fingerprint in found["coordinator"][2]


@pytest.mark.parametrize(("ahead_s", "words"), [(90.0, "90 s ahead of"), (-90.0, "90 s behind")])
def test_a_clock_that_is_wrong_is_yellow_before_anything_is_refused(tmp_path: Path, ahead_s: float, words: str):
    found, _ = said(tmp_path, coordinator(clock_ahead_s=ahead_s))
    level, text, _ = found["clock"]
    assert (
        level == "yellow"
        and words.split()[1] in text
        and any(f"{n} s {words.split()[2]}" in text for n in (89, 90, 91))
    )


def test_an_unreachable_address_is_red(tmp_path: Path):
    report = Report()
    check_connection(settings(tmp_path), report)  # nothing listens at port 1
    assert [(f.subject, f.level) for f in report.findings if f.level == "red"] == [("coordinator", "red")]
    assert "cannot be reached" in report.findings[-1].said


def test_the_certificates_last_day_is_reported_and_another_ca_is_red(tmp_path: Path):
    mine, other = Authority.new(), Authority.new()
    with serve(coordinator(), certificate=mine.issue(tmp_path / "server.pem")) as url:
        for authority, level in ((mine, "yellow"), (other, "red")):  # valid for one more day
            report = Report()
            site = settings(tmp_path / level, url)
            site.ca_file.write_bytes(authority.pem)
            check_connection(site, report)
            found = {f.subject: f for f in report.findings}
            assert found["TLS"].level == level and report.ok == (level == "yellow")
            assert ("valid until 20" if level == "yellow" else "is not trusted") in found["TLS"].said
    assert found["coordinator"].level == "red"
