"""A viewer can download the code that a run has offered."""

import io
from zipfile import ZipFile

from fastapi import FastAPI
from fastapi.testclient import TestClient

from murmur.protocol.offers import Offer

from ..http_agents import BASE, page, token

OFFER = Offer(task="t", reference="train.py:__main__", files={"train.py": "pass\n", "conf/a.yaml": "lr: 1\n"})


def test_the_api_and_the_page_return_the_offered_files(app: FastAPI):
    app.state.parts.people.add("vera", "viewer", None)
    app.state.parts.service.offer_code(OFFER, "ada")

    api = TestClient(app, base_url=BASE, headers=token(app, "vera"))
    assert Offer.model_validate(api.get(f"/v1/admin/offers/{OFFER.sha256}").json()) == OFFER
    assert api.get(f"/v1/admin/offers/{'0' * 64}").status_code == 404

    archive = ZipFile(io.BytesIO(page(app, "vera").get(f"/code/{OFFER.sha256}/download").content))
    files = {name: archive.read(name).decode() for name in archive.namelist()}
    assert files == {f"code-{OFFER.sha256[:12]}/{name}": text for name, text in OFFER.files.items()}
