"""The pages with a service, as an application and on a real server."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pytest
import uvicorn
from fastapi import FastAPI

from murmur.coordinator.service.service import Service
from murmur.web.pages.live import Live
from murmur.web.pages.rendering import static_app
from murmur.web.pages.routes import Pages
from murmur.web.security import SecurityHeaders

from .federation import Federation

OWN = {"sec-fetch-site": "same-origin"}
ONLY_USERS = pytest.mark.parametrize("federation", ["users"], indirect=True)


class Present:
    """The console of the current test, for an application that is shared by all tests."""

    console: Service

    def __getattr__(self, name: str) -> Any:
        return getattr(self.console, name)


@cache
def _built(secure_cookies: bool) -> tuple[FastAPI, Pages, Present]:
    console = Present()
    site = Pages(console, secure_cookies=secure_cookies)
    app = FastAPI()
    app.include_router(site.router)
    app.mount("/static", static_app())
    app.add_middleware(SecurityHeaders)
    return app, site, console


def application(console: Service, *, secure_cookies: bool = False) -> FastAPI:
    """The pages with this console. All tests share one application, because creating its fifty routes takes 0.1 s."""
    app, site, present = _built(secure_cookies)
    if vars(present).get("console") is not console:
        present.console = console
        site.live = Live(site.console, site.renderer.fragments)
    return app


@contextmanager
def serving(federation: Federation) -> Iterator[str]:
    """The pages on a real server; yields its address."""
    app = application(federation.service)
    config = uvicorn.Config(app, port=0, ws="none", log_level="warning", timeout_graceful_shutdown=2)
    server = uvicorn.Server(config)

    async def serve() -> None:
        federation.hub.attach(asyncio.get_running_loop())
        await server.serve()

    thread = threading.Thread(target=lambda: asyncio.run(serve()), daemon=True)
    thread.start()
    deadline = time.monotonic() + 60
    while not server.started and thread.is_alive() and time.monotonic() < deadline:
        time.sleep(0.02)
    try:
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        federation.hub.stop()
        server.should_exit = True
        thread.join(60)


RUN = "/runs/heart-disease"


PAGES = [
    "/",
    "/activity",
    "/runs",
    "/runs?state=failed",
    "/runs/compare?id=heart-disease&id=heart-pilot&by=bytes&scale=log",
    "/runs/compare?id=heart-disease&id=heart-pilot&tab=values",
    "/runs/new?source=heart-disease",
    f"{RUN}?scale=log",
    f"{RUN}/rounds/17",
    RUN,
    "/runs/heart-pilot",
    f"{RUN}/sites",
    f"{RUN}/rounds",
    f"{RUN}/events",
    f"{RUN}/recipe",
    f"{RUN}/versions/17",
    "/clients",
    "/clients/st-mary",
    "/models",
    "/models?run=heart-disease",
    "/models/named/heart-disease",
    "/models/difference?old=heart-disease@16&new=heart-disease@17",
    "/models/retention",
    "/privacy",
    "/audit?check=true",
    "/settings",
]
