"""Random tables in random formats: a green column has the true values, and a fit to them equals the pooled fit.

Raise SEEDS for a longer search.
"""

import csv
import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pytest

from murmur.protocol.errors import OperatorError
from murmur.tables.check import Level, check_site
from murmur.tables.study import Mapping as TableMapping
from murmur.tables.study import Study, load_mapping, mapping_text, study_text
from murmur.tables.suggest import propose

from ..command import murmur

pytestmark = pytest.mark.slow

SEEDS, ROWS = 40, 24
COLUMNS = {
    "sbp_1": {"unit": "mmHg", "range": [60, 260]},
    "chol": {"unit": "mmol/L", "range": [1, 20], "usual": [3.5, 7], "label": "Cholesterol"},
    "temperature": {"unit": "°C", "range": [30, 45], "usual": [36, 39]},
    "ef": {"unit": "%", "range": [0, 100]},
    "smoking": {"categories": [1, 2, 3], "labels": {"1": "None", "2": "Light", "3": "Heavy"}, "missing": [-9]},
}
STUDY = Study.model_validate({"name": "random", "columns": COLUMNS})
UNITS = {
    "sbp_1": ("kPa", 0.133322, 0),
    "chol": ("mg/dL", 38.665, 0),
    "temperature": ("°F", 1.8, 32),
    "ef": ("1", 0.01, 0),
}
SPANS = {"sbp_1": (100, 180), "chol": (3, 8), "temperature": (36, 39), "ef": (20, 70)}


def true_values(name: str, rng: random.Random) -> list[Any]:
    if name == "smoking":
        return rng.sample(["1", "2", "3"] * (ROWS // 3 - 1) + ["1", "2", None], ROWS)
    return [round(rng.uniform(*SPANS[name]), 1) for _ in range(ROWS)]


def written(name: str, values: list[Any], rng: random.Random, odd: float) -> tuple[str, list[Any]]:
    """A header and cells as a site might have them. odd: the probability of each deviation."""
    header = rng.choice([f"{name}_x", f"my {name}", "v7" + name[0]] if rng.random() < odd else [name, name.upper()])
    if name == "smoking":
        codes = rng.choice(
            [STUDY.columns[name].labels, {"1": 1.0, "2": 2.0, "3": 3.0}, {"1": "01", "2": "02", "3": "03"}]
        )
        return header, [codes[value] if value else rng.choice(["", "NA", -9.0]) for value in values]
    if rng.random() >= odd:
        return header, values
    unit, times, plus = UNITS[name]
    return rng.choice([header, f"{header} ({unit})"]), [round(value * times + plus, 8) for value in values]


def save(path: Path, columns: list[tuple[str, list[Any]]], rng: random.Random) -> Path:
    rows = [[header for header, _ in columns], *zip(*(cells for _, cells in columns), strict=True)]
    kind = rng.choice([",", ";", "\t", "xlsx", "parquet"])
    if kind == "xlsx":
        book = openpyxl.Workbook()
        for row in rows:
            book.active.append(row)
        book.save(path)
        return path
    with path.open("w", newline="", encoding="utf-8") as file:
        texts = [[str(cell).replace(".", ",") if kind == ";" else cell for cell in row] for row in rows]
        csv.writer(file, delimiter="," if kind == "parquet" else kind).writerows(texts)
    if kind == "parquet":
        import duckdb

        with duckdb.connect() as connection:
            connection.execute(f"COPY (FROM read_csv('{path}')) TO '{path}.parquet' (FORMAT parquet)")
    return Path(f"{path}.parquet") if kind == "parquet" else path


def site(folder: Path, seed: int, odd: float) -> tuple[Path, dict[str, list[Any]]]:
    """A site's proposed map.toml, and the true values of its table."""
    rng = random.Random(seed)
    truth = {name: true_values(name, rng) for name in COLUMNS}
    columns = [written(name, values, rng, odd) for name, values in truth.items() if rng.random() >= odd / 3]
    decoys = {"sbp_2": "sbp_1", "sbp_12": "sbp_1", "hdl_chol": "chol", "ef_old": "ef", "smoking partner": "smoking"}
    columns += [(header, true_values(decoys[header], rng)) for header in rng.sample([*decoys], 3)]
    table = save(folder / f"table{seed}", rng.sample(columns, len(columns)), rng)
    (folder / "study.toml").write_text(study_text(STUDY), encoding="utf-8")
    mapping, _, suggestion = propose(STUDY, TableMapping(study="study.toml", table=str(table)))
    text = mapping_text(mapping.model_copy(update={"columns": suggestion.columns}), suggestion.doubts)
    (folder / f"{seed}.toml").write_text(text, encoding="utf-8")
    return folder / f"{seed}.toml", truth


@pytest.mark.release
def test_a_green_column_has_the_true_values(tmp_path: Path):
    green = 0
    for seed in range(SEEDS):
        path, truth = site(tmp_path, seed, 0.4)
        try:
            checks = check_site(load_mapping(path), STUDY)[1]
        except OperatorError:
            continue
        for check in checks:
            if check.level == Level.GREEN:
                green += 1
                assert check.values == pytest.approx(truth[check.name]), f"seed {seed}: {check.name}"
    assert green > SEEDS, "too few columns were green to show anything"


def test_a_fit_to_random_files_equals_the_pooled_fit(tmp_path: Path):
    maps, truths = zip(*(site(tmp_path, seed, 0) for seed in range(3)), strict=True)
    done = murmur("study", "fit", tmp_path / "study.toml", "sbp_1 ~ chol + ef + smoking", *maps, "--json")
    assert done.code == 0, done.err
    rows = [row for truth in truths for row in zip(*truth.values(), strict=True) if None not in row]
    inputs = [[1, chol, ef, smoking == "2", smoking == "3"] for _, chol, _, ef, smoking in rows]
    pooled = np.linalg.lstsq(np.array(inputs, float), np.array([row[0] for row in rows]))[0]
    assert [term["coefficient"] for term in json.loads(done.out)["estimates"]] == pytest.approx(pooled, rel=1e-5)
