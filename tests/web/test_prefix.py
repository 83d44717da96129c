"""Under the path of a public URL, no page, fragment, script or style sheet points outside it."""

import re
from pathlib import Path

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

from murmur.coordinator.public_url import AtPublicUrl, PublicUrl
from murmur.web.pages import rendering
from murmur.web.pages.routes import Pages

from .federation import Federation
from .harness import PAGES

WEB = Path(rendering.__file__).parents[1]
# Any attribute that starts with a path. Hidden fields have paths for redirects, which get the prefix later.
PATHS = re.compile(r"""\s(?!value=)[\w:-]+=["']?(?:0;url=)?(/[^\s"'>]*)""")


@pytest.mark.release
def test_every_address_of_pages_and_fragments_has_the_prefix(federation: Federation):
    site, app = Pages(federation.service, secure_cookies=False, prefix="/under"), FastAPI()
    app.include_router(site.router)
    proxied = AtPublicUrl(app, PublicUrl.parse("http://127.0.0.1/under"), hsts=False)
    http = TestClient(proxied, base_url="http://127.0.0.1/under", headers={"sec-fetch-site": "cross-site"})
    pages = [http.get("/runs").text, http.get("/login").text]
    http.cookies.set("murmur", federation.session("ada"))
    pages += [http.get(page).raise_for_status().text for page in (*PAGES, "/studies", "/settings/notifications")]
    pages += site.renderer.fragments("overview", "", ["overview_runs"]).values()
    for page in pages:
        paths = PATHS.findall(page)
        assert paths and [p for p in paths if not p.startswith("/under/") or p.startswith("/under/under")] == []


def test_sources_have_no_address_that_the_prefix_would_miss():
    """Put an address in double quotes into href, src, action or data-live; scripts read it from there."""
    renderer = rendering.Renderer(None, "/under")  # pyright: ignore[reportArgumentType]
    for template in WEB.glob("templates/*.html"):
        markup = re.sub(r"\{%.*?%\}|\{\{.*?\}\}", "x", template.read_text(), flags=re.DOTALL)
        assert [p for p in PATHS.findall(renderer._prefixed(markup)) if not p.startswith("/under")] == [], template
    for file in (*WEB.glob("static/*.js"), *WEB.glob("static/*.css")):
        if not file.name.startswith("uplot"):
            assert not re.findall(r"""(?<!content: )["'`]/[\w"'`?]|url\(/""", file.read_text()), file
