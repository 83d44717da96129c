"""No link leads to an error, and no form lacks a field that its route needs."""

import re

import pytest
from pydantic.fields import FieldInfo
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.web.pages.routes import Pages

from ..links import follow_every_link
from ..markup import Tags


def is_required_text(field: FieldInfo) -> bool:
    """A whole form as one model has no field of its name."""
    return field.is_required() and field.annotation in (str, int)


@pytest.mark.slow
def test_every_link_and_every_form_of_an_admin_works(admin: TestClient, console: Service) -> None:
    console.promote("heart-pilot", 12, "production", "ada")
    console.remove_alias("heart-pilot", "production", "ada")
    console.delete_run("heart-pilot", "ada", force=True)
    pages = follow_every_link(admin) | follow_every_link(admin, "/clients/st-mary")
    assert len(pages) > 50

    routes = [route for route in Pages(console, secure_cookies=False).router.routes if "POST" in route.methods]
    for address, html in pages.items():
        for form in re.findall(r'<form[^>]* method="post".*?</form>', html, re.DOTALL):
            tags = Tags(form)
            action = re.split(r"[?#]", tags.all("form")[0]["action"])[0]
            route = next(route for route in routes if route.path_regex.match(action))
            needed = {field.alias for field in route.dependant.body_params if is_required_text(field.field_info)}
            given = {attributes.get("name") for _, attributes in tags.tags}
            assert needed <= given, f"{address}: {action}"
