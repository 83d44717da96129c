"""A coordinator passes on only the bases in the folder that an admin named, and only to approved sites."""

from dataclasses import replace
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from murmur.coordinator.api.http import Parts
from murmur.protocol.errors import OperatorError
from murmur.tasks.bases import find_base, receive_base, register

from ..http_agents import enrolled, refused


def test_a_base_is_passed_on_only_if_an_admin_shares_it(http: TestClient, parts: Parts, tmp_path: Path):
    (folder := tmp_path / "shared" / "lab--tiny").mkdir(parents=True)
    for name in ("config.json", "model.safetensors"):
        (folder / name).write_text(name)
    site, path = enrolled(http, parts, "a"), "/v1/bases/lab--tiny/config.json"
    refused(site.get(path), 404, "not_found")
    http.app.state.parts = replace(parts, settings=parts.settings.model_copy(update={"shared_bases": folder.parent}))
    refused(site.get(path), 404, "not_found")  # not yet a base
    register(folder, "lab/tiny", licence="mit")
    refused(enrolled(http, parts, "pending", approve=False).get(path), 401, "not_authenticated")
    refused(site.get("/v1/bases/%2E%2E/base.json"), 422, "bad_request")

    def download(base: str, to: Path) -> None:
        to.write_bytes(site.get(f"/v1/bases/{base}/{to.name}").content)

    received = receive_base("lab/tiny", tmp_path / "site", download)
    assert (received.sha256, received.licence) == (find_base("lab/tiny", bases=folder.parent).sha256, "mit")
    (folder / "model.safetensors").write_text("other")
    with pytest.raises(OperatorError, match="don't have their hashes"):
        receive_base("lab/tiny", tmp_path / "other", download)
    assert not [*(tmp_path / "other").iterdir()]
