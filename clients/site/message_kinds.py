"""Classifies requests to the coordinator for this site's record.

Messages with relevant content get a separate row, with their readable content. Polls, heartbeats and the like are
counted by the hour.
"""

import hashlib
import json
import re
from dataclasses import dataclass, field, replace
from typing import Any

import httpx

from murmur.protocol import catch_up, moves, offers, totals_answers
from murmur.protocol.availability import ROUTE
from murmur.protocol.joining import route

UPDATE = "update"
MODEL = "model"
PREPARATION = "preparation"
PIECE = "piece"
RESULT = "result"
INFO = "info"
OTHER = "other"

# Kind, name for users, and content.
KINDS = {
    UPDATE: ("Update", "changes to the model, or the counts and sums for a question or an evaluation"),
    MODEL: ("First model", "the model that a run starts from, as the task's code has created it"),
    PREPARATION: (
        "Before round 1",
        "what this site needs first, or its share of a comparison of first models or of the total of examples",
    ),
    RESULT: ("Result", "hash of the update; in plain rounds also its weight and metrics"),
    "advert": ("Keys", "public keys from which the sites derive the masks of one round"),
    "shares": ("Key shares", "encrypted parts of this round's secrets, so that the sum survives if a site drops out"),
    "agree": ("Participants of the sum", "a signature that confirms whose updates are in the sum"),
    "reveal": ("Unmasking", "key shares that let the coordinator read the sum of all sites, but no single update"),
    "failure": ("Refusal or error", "that this site does not deliver, with the reason that share_errors allows"),
    "error": ("Text of an error", "what your staff read and sent, for the admins and the run's owner"),
    "output": ("Output of a script", "what your staff read and sent, for the admins and the run's owner"),
    "names": ("Columns and classes", "their number and short hashes of their names, to compare them with other sites"),
    "code": ("Code that ran", "the hash of the task's files and the name of its class"),
    "job": (
        "Arguments and data",
        "a script's numbers and choices, except your own values of closed ones; which run first trained on the same "
        "rows; whether the data has shrunk by half; whether Murmur can compare its rows; "
        "the epsilon of a script with Opacus; its optimizer's settings, its batch size and the versions of its "
        "libraries; the names of its settings files and further modules, and which run first had them",
    ),
    "offer": ("Answer to offered code", "its acceptance or denial, missing packages, and the status of its check"),
    "omitted": ("Examples left out or cut", "their numbers, rounded up, for the page of the run"),
    "settings": (
        "Settings of the task",
        "its optimizer, batch size, epochs and metrics, if its code or all sites have them",
    ),
    "enrolment": ("Enrolment", "this site's name and public key"),
    INFO: (
        "About this agent",
        "release, names of tasks and hashes of their code, open arguments, which columns fit a study, settings of "
        "Flower apps, GPUs and CPU cores",
    ),
    "availability": ("Availability", "why this site is not working, and its answers to requests"),
    "totals": ("Answer about totals", "who may learn this site's totals and results, signed for the other sites"),
    "memory": ("Earlier work", "the rounds that this site took part in, so that a restored coordinator can catch up"),
    "lost_state": ("Lost state", "that this site continues a run without its local state"),
    OTHER: ("Another message", "unknown to this release"),
    "poll": ("Polls for work", "requests for work, with the progress of current work"),
    "progress": ("Heartbeats", "phase, step and device of the training"),
    "question": ("Other requests", "for the next step of a round, or where to resume an upload"),
    "download": ("Downloads", "downloads of models"),
    "token": ("Tokens", "signed requests for an access token"),
    "measurement": ("Measurements", "random bytes, sent by murmur client check to measure the connection"),
}
MASKING = ("advert", "shares", "agree", "reveal")  # the messages of secure aggregation
COUNTED = ("poll", "progress", "question", "download", "token", "measurement")  # the others have rows
_REPORTS = ("error", "output", "names", "code", "job", "omitted", "settings")  # the record has their whole content
_ASSIGNMENT_PATH = re.compile(r"/v1/assignments/(?P<id>[^/]+)/(?P<action>[a-z]+)(?:/(?P<kind>[a-z]+))?")
_KIND_BY_PATH = {
    "/v1/poll": "poll",
    "/v1/token": "token",
    "/v1/enrol": "enrolment",
    "/v1/transfer": "measurement",
    "/v1/study": "question",
    ROUTE: "question",
    moves.ROUTE: "question",
    totals_answers.ROUTE: "question",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Outgoing:
    """What the record needs to know about a request before it is sent.

    Attributes:
        kind: A key of `KINDS`, or `PIECE` for a part of an upload.
        assignment: The id of the assignment that it belongs to, or empty.
        body_bytes: The size of this request's body.
        size: The size of the message. For a request that announces an upload, this is the size of the whole update.
        sha256: The hash of the update that it brings, or else of its body; empty if it gets no row in the record, or
            if it announces an update that is still being masked.
        said: What the coordinator can read in it, as JSON; None if it can read nothing.
        numbers: Whether it holds numbers of this site's training, which are masked in a secure round.
    """

    kind: str
    assignment: str = ""
    body_bytes: int
    size: int
    sha256: str = ""
    said: dict[str, Any] | None = None
    numbers: bool = field(default=False, kw_only=True)

    @property
    def counted(self) -> bool:
        """Whether the record only counts this request, instead of giving it a row."""
        return not self.sha256 and self.kind != UPDATE


def describe(request: httpx.Request) -> Outgoing:
    """Classify a request by its method and path, and extract what the coordinator can read in it.

    A request that this release does not know has the kind `OTHER`, and is recorded with its path and its hash.
    """
    # Drop any prefix that the coordinator's public URL puts before "/v1/".
    path = route(request.url.path)
    body = _body(request)
    length = len(body) if body is not None else int(request.headers.get("Content-Length", "0"))
    match = _ASSIGNMENT_PATH.fullmatch(path)
    action = f"{request.method} {match['action']}" if match else ""
    # What all kinds have in common. Each case below replaces the rest.
    outgoing = Outgoing(kind=OTHER, assignment=match["id"] if match else "", body_bytes=length, size=length)

    # Requests about an assignment
    if action == "POST upload" and body is not None:  # announces an update, which follows in pieces
        offer = _json(body)
        return replace(outgoing, kind=UPDATE, size=int(offer["size"]), sha256=offer.get("sha256", ""), numbers=True)
    if action == "PATCH upload":
        return replace(outgoing, kind=PIECE)
    if action == "POST complete" and body is not None:
        return _describe_completion(outgoing, body)
    if action == "POST answers" and match and body is not None:  # keys, shares or a signature of a masked round
        kind = match["kind"] if match["kind"] in KINDS else OTHER
        return replace(outgoing, kind=kind, sha256=_sha256(body))
    if action == "POST preparation" and body is not None:
        return _describe_preparation(outgoing, body)
    if action == "POST failure" and body is not None:
        return replace(outgoing, kind="failure", sha256=_sha256(body), said=_fields(body, "code", "detail"))
    is_report = action in (f"POST {kind}" for kind in _REPORTS)
    if is_report and match and body is not None:
        return replace(outgoing, kind=match["action"], sha256=_sha256(body), said=_json(body))
    if action == "POST progress":
        return replace(outgoing, kind="progress")

    # All other requests
    if path == "/v1/enrol" and body is not None:
        readable = _fields(body, "name", "public_key", "info")
        return replace(outgoing, kind="enrolment", sha256=_sha256(body), said=readable)
    if path == catch_up.ROUTE and request.method == "POST" and body is not None:
        if entries := _json(body).get("entries"):  # it only repeats the record, so its size says enough
            return replace(outgoing, kind="memory", sha256=_sha256(body), said={"assignments": len(entries)})
        return replace(outgoing, kind="question")
    if path.startswith(f"{catch_up.ROUTE}/") and request.method == "POST" and body is not None:
        return replace(outgoing, kind="memory", sha256=_sha256(body), said={"assignments": 1})
    if path == catch_up.LOST_STATE_ROUTE and body is not None:
        return replace(outgoing, kind="lost_state", sha256=_sha256(body), said=_json(body))
    if path.startswith(f"{offers.ROUTE}/") and request.method == "POST" and body is not None:
        said = {"code": path.split("/")[3]} | _json(body)
        return replace(outgoing, kind="offer", sha256=_sha256(path.encode() + body), said=said)
    if path in _KIND_BY_PATH:
        return replace(outgoing, kind=_KIND_BY_PATH[path])
    if request.method == "GET":
        is_download = path.startswith(("/v1/blobs/", "/v1/bases/"))
        return replace(outgoing, kind="download" if is_download else "question")
    return replace(outgoing, sha256=_sha256(body or b""), said={"request": f"{request.method} {path}"})


def info_of(request: httpx.Request) -> Outgoing | None:
    """Return the agent's description in a poll, its availability or its answer about totals; else None.

    Such requests are only counted, but this content gets a row in the record whenever it changes.
    """
    kind = {"/v1/poll": INFO, ROUTE: "availability", totals_answers.ROUTE: "totals"}.get(route(request.url.path))
    if kind is None or not (body := _body(request)):
        return None

    fields = _json(body)
    if kind == INFO:
        info = fields["info"]
    elif kind == "totals":  # its number and signature are new each time
        info = {"answer": fields["answer"]}
    else:
        info = {key: value for key, value in fields.items() if value}
    if not info:
        return None
    text = json.dumps(info, sort_keys=True).encode()
    return Outgoing(kind=kind, body_bytes=0, size=len(text), sha256=_sha256(text), said=info)


def _describe_preparation(outgoing: Outgoing, body: bytes) -> Outgoing:
    answer = _json(body)
    outgoing = replace(outgoing, kind=PREPARATION, sha256=_sha256(body))
    if "count" in answer:
        return replace(outgoing, said={"weight": answer["count"]}, numbers=True)
    return replace(outgoing, said={name: value for name, value in answer.items() if name not in ("fence", "share")})


def _describe_completion(outgoing: Outgoing, body: bytes) -> Outgoing:
    """Describe the message that completes a delivery. It contains a small update, or refers to an uploaded one."""
    fields = _json(body)
    readable = {key: fields[key] for key in ("sha256", "weight", "metrics") if key in fields}
    if "code" in fields:
        readable["code_sha256"] = fields["code"]

    if "data" in fields:
        return replace(outgoing, kind=UPDATE, sha256=str(fields["sha256"]), said=readable, numbers=True)
    return replace(outgoing, kind=RESULT, sha256=_sha256(body), said=readable, numbers="weight" in fields)


def _fields(body: bytes, *keys: str) -> dict[str, Any]:
    fields = _json(body)
    return {key: fields[key] for key in keys}


def _body(request: httpx.Request) -> bytes | None:
    """Return a request's body, or None if it is streamed, like a piece of an upload."""
    return request.content if isinstance(request.stream, httpx.ByteStream) else None


def _json(body: bytes) -> dict[str, Any]:
    """Return the fields of a message of this agent that have a value."""
    return {name: value for name, value in json.loads(body).items() if value is not None}


def _sha256(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()
