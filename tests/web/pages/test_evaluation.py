"""An evaluation's results on its own page, its version's and its model's."""

import numpy as np
import pytest
from sqlalchemy import update
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store.results import add_version
from murmur.coordinator.store.run_steps import end_run
from murmur.coordinator.store.tables import evaluation
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.question import Question
from murmur.protocol.evaluation.results import Findings
from murmur.protocol.omitted import Omitted
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.run_kinds import EVALUATION, SCANS
from murmur.web.pages.content import overview

from ..federation import Federation
from ..markup import text_of


def test_the_pages_show_the_figures_and_a_file_name_stays_text(
    viewer: TestClient, console: Service, federation: Federation
) -> None:
    sha256 = console.lineage("heart-disease", 17).version.sha256
    question = Question(model=sha256, name="heart-disease@17", against="b" * 64, against_name="<i>.st", external=["x"])
    strategy = {"name": EVALUATION, "options": {"question": question.model_dump_json()}}
    recipe = parse_recipe({"name": "evaluation", "task": "heart-disease", "strategy": strategy})
    federation.store.runs.start("e", recipe, sha256="e" * 64, size=1, by="ada")
    assert "Rounds and events" in text_of(viewer.get("/runs/e").text)
    scores = measure(*(Predictions.of("binary", sign * np.arange(4.0), [0, 1, 0, 1]) for sign in (1, -1)))
    with federation.store.db.write() as t:
        t.execute(update(evaluation).values(findings=Findings(pooled=scores, by_site={"x": scores}).model_dump()))
        end_run(t, "e", "finished", by="coordinator")
    assert "/runs/e/model" not in viewer.get("/runs/e/sites").text
    for path in ("/runs/e/versions/0", "/models/named/evaluation"):  # an evaluation is no model
        assert viewer.get(path, follow_redirects=False).headers["location"] == "/runs/e"
    for path in ("/runs/e", "/runs/heart-disease/versions/17"):
        page = viewer.get(path).text
        assert "AUC 0.750 (" in text_of(page) and "x (external)" in text_of(page) and "<i>.st" not in page
        assert all(f'aria-label="{plot}"' in page for plot in ("ROC curve", "Calibration", "Forest plot"))
    federation.store.run_sites.add_omitted("e", "x", Omitted(left_out=10))
    assert "about 10 examples were left out at x" in text_of(viewer.get("/runs/e").text)
    assert "AUC 0.750 (" in text_of(viewer.get("/").text)
    assert "Version 17 14 s ago AUC 0.750 (" in text_of(viewer.get("/models").text)
    assert "x 0.750 (" in text_of(viewer.get("/models/named/heart-disease").text)


@pytest.mark.parametrize("algorithm", [EVALUATION, SCANS])
def test_the_newest_model_is_no_evaluation_or_description_of_scans(
    algorithm: str, console: Service, federation: Federation
) -> None:
    trained = [curves.model for curves in overview(console, "").curves]
    recipe = parse_recipe({"name": "measured", "task": "heart-disease", "strategy": {"name": algorithm}})
    federation.store.runs.start("m", recipe, sha256="e" * 64, size=1, by="ada")
    with federation.store.db.write() as t:
        add_version(t, {"run": "m", "n": 1, "sha256": "f" * 64, "bytes": 1, "contributors": [], "optimizer": None})
        end_run(t, "m", "finished", by="coordinator")
    assert trained and [curves.model for curves in overview(console, "").curves] == trained
