"""Classifies requests to the coordinator for this site's record.

Messages with relevant content get a separate row, with their readable content. Polls, heartbeats and the like are
counted by the hour.
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass, field
from typing import Any

import httpx

from murmur.protocol.availability import ROUTE
from murmur.protocol.joining import route

UPDATE = "update"
MODEL = "model"
PIECE = "piece"
RESULT = "result"
INFO = "info"
OTHER = "other"

# Kind, name for users, and content.
KINDS = {
    UPDATE: ("Update", "changes to the model, or metrics of an evaluation"),
    MODEL: ("First model", "the model that a run starts from, created from the task's code and the run's seed"),
    RESULT: ("Result", "hash of the update; in plain rounds also its weight and metrics"),
    "advert": ("Keys", "public keys for one round"),
    "shares": ("Key shares", "encrypted shares of this round's secrets, one for each client"),
    "agree": ("Participants of the sum", "signature on the list of updates in the sum"),
    "reveal": ("Unmasking", "shares that unmask the sum and nothing else"),
    "failure": ("Refusal or error", "that this site does not deliver, with the reason that share_errors allows"),
    "enrolment": ("Enrolment", "this client's name and public key"),
    INFO: (
        "About this agent",
        "release, names of tasks and hashes of their code, which columns fit a study, settings of Flower apps, GPUs "
        "and CPU cores",
    ),
    "availability": ("Availability", "why this site is not working, and its answers to requests"),
    OTHER: ("Another message", "unknown to this release"),
    "poll": ("Polls for work", "requests for work, with the progress of current work"),
    "progress": ("Heartbeats", "phase and step of the training"),
    "question": ("Other requests", "for the next step of a round, or where to resume an upload"),
    "download": ("Downloads", "downloads of models"),
    "token": ("Tokens", "signed requests for an access token"),
    "measurement": ("Measurements", "random bytes, sent by murmur client check to measure the connection"),
}
COUNTED = ("poll", "progress", "question", "download", "token", "measurement")  # the others have rows
_ASSIGNMENT = re.compile(r"/v1/assignments/(?P<id>[^/]+)/(?P<what>[a-z]+)(?:/(?P<kind>[a-z]+))?")
_PATHS = {"/v1/poll": "poll", "/v1/token": "token", "/v1/enrol": "enrolment", "/v1/transfer": "measurement",
          "/v1/study": "question", ROUTE: "question"}  # fmt: skip


@dataclass(frozen=True, kw_only=True, slots=True)
class Outgoing:
    """A request before it is sent: bytes of its body, and of its message the size, the hash and the readable content.

    said: what the coordinator can read in it, as JSON; None if it can read nothing.
    """

    kind: str
    assignment: str = ""
    body_bytes: int
    size: int
    sha256: str = ""
    said: dict[str, Any] | None = None
    numbers: bool = field(default=False, kw_only=True)
    """Whether it holds numbers of this site's training, which are masked in a secure round."""

    @property
    def counted(self) -> bool:
        return not self.sha256


def describe(request: httpx.Request) -> Outgoing:
    """Classify this request; unknown ones are `other` and recorded with their hash."""
    path = route(request.url.path)
    body = _body(request)
    length = len(body) if body is not None else int(request.headers.get("Content-Length", "0"))
    found = _ASSIGNMENT.fullmatch(path)
    assignment = found["id"] if found else ""
    what = f"{request.method} {found['what']}" if found else ""
    said: dict[str, Any] | None = None

    if what == "POST upload" and body is not None:
        offer = _json(body)
        return Outgoing(kind=UPDATE, assignment=assignment, body_bytes=length, size=int(offer["size"]),
                        sha256=str(offer["sha256"]), numbers=True)  # fmt: skip
    if what == "PATCH upload":
        return Outgoing(kind=PIECE, assignment=assignment, body_bytes=length, size=length)
    if what == "POST complete" and body is not None:
        values = _json(body)
        inside = "data" in values
        said = {key: values[key] for key in ("sha256", "weight", "metrics") if key in values}
        said |= {"code_sha256": values["code"]} if "code" in values else {}
        sha256 = str(values["sha256"]) if inside else _sha256(body)
        return Outgoing(kind=UPDATE if inside else RESULT, assignment=assignment, body_bytes=length, size=length,
                        sha256=sha256, said=said, numbers=inside or "weight" in values)  # fmt: skip
    if what == "POST answers" and found and body is not None:
        return Outgoing(kind=found["kind"] if found["kind"] in KINDS else OTHER, assignment=assignment,
                        body_bytes=length, size=length, sha256=_sha256(body))  # fmt: skip
    if what == "POST failure" and body is not None:
        values = _json(body)
        said = {key: values[key] for key in ("code", "detail")}
        return Outgoing(kind="failure", assignment=assignment, body_bytes=length, size=length, sha256=_sha256(body),
                        said=said)  # fmt: skip
    if what == "POST progress":
        return Outgoing(kind="progress", assignment=assignment, body_bytes=length, size=length)
    if path == "/v1/enrol" and body is not None:
        values = _json(body)
        said = {key: values[key] for key in ("name", "public_key", "info")}
        return Outgoing(kind="enrolment", body_bytes=length, size=length, sha256=_sha256(body), said=said)
    if path in _PATHS:
        return Outgoing(kind=_PATHS[path], body_bytes=length, size=length)
    if request.method == "GET":
        kind = "download" if path.startswith(("/v1/blobs/", "/v1/bases/")) else "question"
        return Outgoing(kind=kind, assignment=assignment, body_bytes=length, size=length)
    return Outgoing(
        kind=OTHER,
        assignment=assignment,
        body_bytes=length,
        size=length,
        sha256=_sha256(body or b""),
        said={"request": f"{request.method} {path}"},
    )  # an unknown request


def info_of(request: httpx.Request) -> Outgoing | None:
    """The agent's description in a poll, or its availability, which are recorded when they change; otherwise None."""
    kind = {"/v1/poll": INFO, ROUTE: "availability"}.get(route(request.url.path))
    if kind is None or (body := _body(request)) is None:
        return None
    info = _json(body)["info"] if kind == INFO else {key: value for key, value in _json(body).items() if value}
    if not info:
        return None
    text = json.dumps(info, sort_keys=True).encode()
    return Outgoing(kind=kind, body_bytes=0, size=len(text), sha256=_sha256(text), said=info)


def _body(request: httpx.Request) -> bytes | None:
    """The body, unless it is a stream of an upload."""
    return request.content if isinstance(request.stream, httpx.ByteStream) else None


def _json(body: bytes) -> dict[str, Any]:
    return json.loads(body)  # created by this agent


def _sha256(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()
