"""Sends a large body to each route of an app, and counts how much of it the app reads."""

import asyncio
import re
from collections.abc import Mapping
from itertools import product
from typing import Any

CHUNK = b"&field=".ljust(256 << 10, b"x")  # the parser of forms has a limit of its own for one field
BODY_BYTES = 40 * len(CHUNK)
CONTENT_TYPES = ("application/json", "application/x-www-form-urlencoded")


def bytes_read_by_route(app: Any, headers: Mapping[str, str]) -> dict[str, int]:
    """The most that each route reads, as JSON or as a form, and with a true, a false or no Content-Length."""
    routers = [route.original_router for route in app.routes if hasattr(route, "original_router")]
    routes = [*app.routes, *(route for router in routers for route in router.routes)]
    lengths = ({"content-length": str(BODY_BYTES)}, {"content-length": "9"}, {})
    variants = [{**headers, "content-type": kind, **length} for kind, length in product(CONTENT_TYPES, lengths)]

    async def walk() -> dict[str, int]:
        bytes_read: dict[str, int] = {}
        for route in routes:
            for method in getattr(route, "methods", None) or ():
                path = re.sub(r"\{.*?\}", "1", route.path)
                bytes_read[f"{method} {route.path}"] = max([await _send(app, method, path, one) for one in variants])
        return bytes_read

    return asyncio.run(walk())


async def _send(app: Any, method: str, path: str, headers: Mapping[str, str]) -> int:
    sent_bytes = 0

    async def receive() -> dict[str, Any]:
        nonlocal sent_bytes
        sent_bytes += len(CHUNK)
        return {"type": "http.request", "body": CHUNK, "more_body": sent_bytes < BODY_BYTES}

    async def send(message: dict[str, Any]) -> None:
        assert message.get("status") != 500, path

    raw_headers = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"type": "http", "method": method, "path": path, "query_string": b"", "headers": raw_headers}
    await app(scope | {"scheme": "http", "client": ("127.0.0.1", 1)}, receive, send)
    return sent_bytes
