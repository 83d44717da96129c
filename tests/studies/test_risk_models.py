"""Curves, trees and the network: what they learn from three sites, and their files."""

import csv
import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from murmur.aggregation.algorithm.files import write_tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import read_result
from murmur.simulation import simulate
from murmur.studies.bins import NEVER
from murmur.studies.plan import most_sums, risk_model
from murmur.studies.predict import load_model
from murmur.studies.site import StudySite, StudyTable
from murmur.tables.study import load_study

from ..command import murmur

pytestmark = pytest.mark.slow

STUDY = """
name = "made"
outcome = "ill"
person = "id"
[columns]
id = { range = [0, 1000] }
crp = { unit = "mg/L", range = [0, 100] }
age = { type = "whole", range = [0, 120] }
ward = { categories = ["a", "b", "c"] }
rare = { range = [0, 100] }
ill = { type = "yes/no" }
"""
QUICK: dict[str, dict[str, Any]] = {
    "trees": {"rounds": 2, "together": 8, "depth": 3},
    "curves": {"rounds": 8},
    "network": {"rounds": 5, "rate": 1.0},
}


def fitted(folder: Path, kind: str, *, visits: int = 1, **options: Any) -> dict[str, torch.Tensor]:
    """For curves, the youngest and the oldest are ill; otherwise the old with a low and the young with a high CRP.

    Some CRPs are missing, one row of each site is from ward c, and only the first site knows `rare`.
    """
    (folder / "made.toml").write_text(STUDY)
    draw = np.random.default_rng(1)
    for site in range(3):
        lines = ["id,crp,age,ward,rare,ill"]
        for row in range(400):
            crp, age, ward = round(draw.uniform(0, 100), 1), draw.integers(20, 100), "ab"[row % 2] if row else "c"
            ill = abs(age - 60) > 20 if kind == "curves" else (crp > 50) != (age > 60)
            lines.append(f"{row // visits},{crp if row % 10 else ''},{age},{ward},{'' if site else age},{int(ill)}")
        (folder / f"{site}.csv").write_text("\n".join(lines))
        (folder / f"{site}.toml").write_text(f'study = "made.toml"\ntable = "{site}.csv"\n')
    analysis = replace(risk_model(load_study(folder / "made.toml"), kind), **QUICK[kind] | options)
    sites = {f"site-{site}": StudySite(folder / f"{site}.toml") for site in range(3)}
    return simulate(sites, algorithm=analysis, rounds=most_sums(analysis), secure="ideal").state_dict()


@pytest.mark.release
@pytest.mark.parametrize("kind", QUICK)
def test_a_model_learns_what_a_regression_cannot(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    version = fitted(tmp_path, kind)
    result = read_result(version).to_dict()
    assert result["auc"] > 0.9 and result["rows"] + result["tested"] == 1200
    assert result["left_out"] == ["rare"] and (version["edges"][3] == NEVER).all()
    write_tensors(Path("model.safetensors"), version)
    edge = int(version["edges"][1, 12])
    Path("new.csv").write_text(f"crp,age,ward\n90,25,a\n90,70,a\n10,95,b\n,{edge},\n")
    done = murmur("predict", "model.safetensors", "new.csv", "--out", "risk.csv")
    assert "\nIt predicts the risk of ill = yes.\n" in done.out, done.err
    assert done.out.endswith(" rows from 3 sites, without a filter.\nrisk.csv has 4 rows\n")
    assert done.out.startswith("Model: model.safetensors, ") and " ill ~ " in done.out and "rare" not in done.out
    rows = [*csv.DictReader(Path("risk.csv").read_text().splitlines())]
    young, well, old, _ = risks = [float(row["risk"]) for row in rows]
    assert well < 0.5 < min(young, old) and rows[3]["missing"] == "crp, ward"
    assert murmur("predict", "model.safetensors", "new.csv", "--out", "new.csv").code
    saved = murmur("study", "result", "model.safetensors", "--out", "model.json")
    if kind == "network":
        assert saved.code and "trees and curves" in saved.err
    else:
        inputs = [[90, 25, 0, 1], [90, 70, 0, 1], [10, 95, 1, 1], [np.nan, edge, np.nan, np.nan]]
        import xgboost

        assert xgboost.Booster(model_file="model.json").inplace_predict(np.array(inputs)) == pytest.approx(
            risks, abs=1e-5
        )


@pytest.mark.release
@pytest.mark.also_on_gpu
def test_curves_recover_from_long_steps_and_ignore_a_rare_category(tmp_path: Path):
    version = fitted(tmp_path, "curves", rate=40.0)
    result = read_result(version).to_dict()
    assert result["auc"] > 0.9 and version["curve"].abs().max() < 20
    assert dict(result["curves"]["ward"])["c"] == 0


def test_limits_and_held_out_rows_count_people(tmp_path: Path):
    assert read_result(fitted(tmp_path, "curves", visits=20, rounds=1)).to_dict()["tested"] % 20 == 0
    with pytest.raises(OperatorError, match="too few sites have enough people"):
        fitted(tmp_path, "curves", visits=50)
    with pytest.raises(OperatorError, match="id identifies people"):
        StudyTable(tmp_path / "0.toml").rows(load_study(tmp_path / "made.toml"))


def test_trees_in_their_first_format_still_predict(tmp_path: Path):
    version = fitted(tmp_path, "trees", rounds=1, depth=2)
    first = {name: tensor for name, tensor in version.items() if name not in ("used", "cover")}
    first["edges"] = version["edges"].double().clamp(max=1e9)
    first["edges"][:2] = first["edges"][:2] / torch.tensor([[50], [60]]) - 1
    rows = {"crp": np.array([5.0, 95, np.nan]), "age": np.array([25.5, 95.5, 50.5]), "ward": np.arange(3.0)}
    assert load_model(first)[0](rows).tolist() == load_model(version)[0](rows).tolist()


@pytest.mark.release
@pytest.mark.parametrize("kind", QUICK)
def test_the_command_fits_the_hospitals_under_masks(kind: str, tmp_path: Path):
    data = shutil.copytree(Path(__file__).parents[2] / "examples" / "hospitals" / "data", tmp_path / "data")
    for table in data.glob("*.data"):
        table.with_suffix(".toml").write_text((data / "map.toml").read_text().replace("patients.csv", table.name))
    done = murmur("study", "fit", data / "study.toml", *sorted(data.glob("processed.*.toml")), f"--{kind}", "--json")
    assert done.code == 0, done.err
    assert json.loads(done.out)["auc"] > 0.85
