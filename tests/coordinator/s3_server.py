"""An in-memory S3 server with the operations that blobs need; it does not check signatures.

Conditional puts, paged listings, ranges and chunked uploads follow Amazon's API reference, so that tests use the real
client library.

To test a real server instead, give it an empty bucket named `bucket`, and set MURMUR_TEST_S3_URL to its address, along
with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The tests share that bucket, so run one at a time. Those that backdate
or damage objects, inject errors or count requests are skipped.
"""

import hashlib
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NoReturn
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

import pytest
from obstore.store import S3Store

PAGE = 5  # keys per response of a listing: few, so that tests use several pages
BUCKET = "bucket"


@dataclass
class Object:
    data: bytes
    at: float

    @property
    def etag(self) -> str:
        return f'"{hashlib.md5(self.data).hexdigest()}"'


@dataclass
class Bucket:
    """Content and faults of the server, controlled by tests."""

    objects: dict[str, Object] = field(default_factory=dict)
    uploads: dict[str, dict[int, bytes]] = field(default_factory=dict)
    guard: threading.Lock = field(default_factory=threading.Lock)
    refuse: int = 0  # status for all responses, if not 0
    requests: list[str] = field(default_factory=list)
    endpoint: str = ""

    @property
    def environment(self) -> dict[str, str]:
        keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_REGION": "us-east-1"}
        return {"AWS_ENDPOINT_URL": self.endpoint, "AWS_ALLOW_HTTP": "true", **keys}

    def clear(self) -> None:
        self.objects.clear()


class Uncontrolled:
    """Skips a test that sets an attribute, because the change would not reach the real server."""

    def __init__(self, **attributes: object) -> None:
        vars(self).update(attributes)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        pytest.skip(f"cannot set `{name}` on a real S3 server")


class RealBucket(Uncontrolled):
    """The bucket of a real server, which tests read like a `Bucket`."""

    def __init__(self, endpoint: str) -> None:
        # Without keys, the library would ask a cloud's metadata service for them.
        keys = {name: os.environ[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")}
        super().__init__(
            environment={"AWS_ENDPOINT_URL": endpoint, "AWS_ALLOW_HTTP": "true", **keys},
            store=S3Store(BUCKET, endpoint=endpoint, client_options={"allow_http": True}),
        )

    @property
    def objects(self) -> dict[str, Uncontrolled]:
        objects = {}
        for key in self.list_keys():
            response = self.store.get(key)
            made_at = response.meta["last_modified"].timestamp()
            objects[key] = Uncontrolled(data=bytes(response.bytes()), at=made_at)
        return objects

    @property
    def requests(self) -> NoReturn:
        pytest.skip("cannot count the requests to a real S3 server")

    def list_keys(self) -> list[str]:
        return [entry["path"] for entry in self.store.list().collect()]

    def clear(self) -> None:
        self.store.delete(self.list_keys())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 1 << 16  # send head and body in one packet; two would wait 40 ms for each other
    bucket: Bucket

    def log_message(self, format: str, *args: object) -> None:
        pass

    def __getattr__(self, name: str) -> object:
        if name in ("do_GET", "do_HEAD", "do_PUT", "do_POST", "do_DELETE"):
            return self.handle_request
        raise AttributeError(name)

    def handle_request(self) -> None:
        split = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(split.query, keep_blank_values=True).items()}
        key = unquote(split.path).removeprefix(f"/{BUCKET}").lstrip("/")
        body = self.body()
        self.bucket.requests.append(f"{self.command} {key}")
        if self.bucket.refuse:
            return self.answer(self.bucket.refuse, b"<Error><Code>Broken</Code></Error>")
        with self.bucket.guard:
            self.dispatch(key, query, body)

    def body(self) -> bytes:
        data = self.rfile.read(int(self.headers.get("content-length", 0)))
        if not self.headers.get("x-amz-content-sha256", "").startswith("STREAMING"):
            return data
        found = b""  # aws-chunked: size;signature CRLF data CRLF …
        while match := re.match(rb"([0-9a-f]+)[^\r]*\r\n", data):
            size = int(match[1], 16)
            found, data = found + data[match.end() : match.end() + size], data[match.end() + size + 2 :]
        return found

    def dispatch(self, key: str, query: dict[str, str], body: bytes) -> None:
        objects, uploads = self.bucket.objects, self.bucket.uploads
        match self.command:
            case "GET" if not key:
                self.list(query)
            case "GET" | "HEAD":
                self.get(key)
            case "PUT" if "uploadId" in query:
                uploads[query["uploadId"]][int(query["partNumber"])] = body
                self.answer(200, headers={"ETag": f'"{hashlib.md5(body).hexdigest()}"'})
            case "PUT" if self.headers.get("if-none-match") == "*" and key in objects:
                self.answer(412, b"<Error><Code>PreconditionFailed</Code></Error>")
            case "PUT":
                objects[key] = Object(body, time.time())
                self.answer(200, headers={"ETag": objects[key].etag})
            case "POST" if "uploads" in query:
                id = f"upload{len(self.bucket.requests)}"
                uploads[id] = {}
                self.xml("InitiateMultipartUploadResult", f"<UploadId>{id}</UploadId>")
            case "POST" if "uploadId" in query:
                chunks = uploads.pop(query["uploadId"])
                objects[key] = Object(b"".join(chunks[n] for n in sorted(chunks)), time.time())
                self.xml("CompleteMultipartUploadResult", f"<ETag>{escape(objects[key].etag)}</ETag>")
            case "POST" if "delete" in query:
                keys = re.findall("<Key>(.*?)</Key>", body.decode())
                for name in keys:
                    objects.pop(name, None)
                self.xml("DeleteResult", "".join(f"<Deleted><Key>{escape(name)}</Key></Deleted>" for name in keys))
            case "DELETE" if "uploadId" in query:
                uploads.pop(query["uploadId"], None)
                self.answer(204)
            case "DELETE":
                objects.pop(key, None)
                self.answer(204)
            case _:
                self.answer(501)

    def get(self, key: str) -> None:
        found = self.bucket.objects.get(key)
        if found is None:
            return self.answer(404, b"" if self.command == "HEAD" else b"<Error><Code>NoSuchKey</Code></Error>")
        headers = {"ETag": found.etag, "Last-Modified": formatdate(found.at, usegmt=True)}
        if match := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", "")):
            first, last = int(match[1]), min(int(match[2] or len(found.data)), len(found.data) - 1)
            headers["Content-Range"] = f"bytes {first}-{last}/{len(found.data)}"
            return self.answer(206, found.data[first : last + 1], headers)
        self.answer(200, found.data, headers)

    def list(self, query: dict[str, str]) -> None:
        after = query.get("continuation-token", query.get("start-after", ""))
        keys = sorted(k for k in self.bucket.objects if k.startswith(query.get("prefix", "")) and k > after)
        more = f"<NextContinuationToken>{escape(keys[PAGE - 1])}</NextContinuationToken>" if len(keys) > PAGE else ""
        found = "".join(entry(key, self.bucket.objects[key]) for key in keys[:PAGE])
        self.xml("ListBucketResult", f"<IsTruncated>{str(bool(more)).lower()}</IsTruncated>{more}{found}")

    def xml(self, tag: str, inside: str) -> None:
        self.answer(200, f'<?xml version="1.0" encoding="UTF-8"?><{tag}>{inside}</{tag}>'.encode())

    def answer(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        if status != 204:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


def entry(key: str, found: Object) -> str:
    at = datetime.fromtimestamp(found.at, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    inside = f"<Key>{escape(key)}</Key><Size>{len(found.data)}</Size><ETag>{escape(found.etag)}</ETag>"
    return f"<Contents>{inside}<LastModified>{at}</LastModified></Contents>"


@contextmanager
def serving() -> Iterator[Bucket | RealBucket]:
    endpoint = os.environ.get("MURMUR_TEST_S3_URL")
    with real_bucket(endpoint) if endpoint else in_memory() as bucket:
        yield bucket


@contextmanager
def real_bucket(endpoint: str) -> Iterator[RealBucket]:
    bucket = RealBucket(endpoint)
    assert not bucket.list_keys(), f"{endpoint}/{BUCKET} must be empty, because the tests delete its objects"
    try:
        yield bucket
    finally:
        bucket.clear()


@contextmanager
def in_memory() -> Iterator[Bucket]:
    bucket = Bucket()
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("BucketHandler", (Handler,), {"bucket": bucket}))
    server.daemon_threads = True
    bucket.endpoint = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield bucket
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
