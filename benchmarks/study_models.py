"""How well a study's curves, trees and network predict, compared with xgboost on the pooled rows.

pip install xgboost-cpu shap rdata
python -m benchmarks.study_models --splits 10             heart disease at four hospitals
python -m benchmarks.study_models --crashes nassCDS.rda   car crashes: data/nassCDS.rda of the R package DAAG

All models learn from the same three quarters of the rows. It also opens the exported files with xgboost and shap.
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from scipy.stats import rankdata

from murmur.protocol.export import write_rows
from murmur.simulation import simulate
from murmur.studies.design import Array, encode_column
from murmur.studies.plan import RISK_MODELS, most_sums, risk_model
from murmur.studies.predict import load_model
from murmur.studies.site import StudySite
from murmur.studies.xgboost_file import xgboost_json
from murmur.tables.columns import Column
from murmur.tables.study import Study, load_mapping, load_study, make_study, read_columns, study_text, values

DATA = Path(__file__).parents[1] / "examples" / "hospitals" / "data"
POOLED: dict[str, dict[str, Any]] = {
    "defaults": {},
    **{f"depth {depth}": {"max_depth": depth, "learning_rate": 0.1} for depth in (1, 2, 4, 6)},
}


def heart() -> tuple[Study, list[Array]]:
    """The dictionary, and each site's rows with None for missing values and the outcome last."""
    study = load_study(DATA / "study.toml")
    mapping = load_mapping(DATA / "map.toml")
    tables = [read_columns(file, mapping, [*study.columns]) for file in sorted(DATA.glob("*.data"))]
    return study, [np.array([*values(table, study, mapping).values()], object).T for table in tables]


def crashes(path: Path) -> tuple[Study, list[Array]]:
    """The same for severe or fatal injuries. A site is one of the survey's sampling areas."""
    frame = import_module("rdata").read_rda(path, default_encoding="ascii")["nassCDS"].rename(columns=str)
    frame = frame.query("injSeverity <= 4")
    frame = frame.assign(severe=frame.injSeverity >= 3)
    categorical = ["dvcat", "airbag", "seatbelt", "frontal", "sex", "occRole", "deploy", "severe"]
    frame[categorical] = frame[categorical].astype(str)
    ranges = {"ageOFocc": (0, 110), "yearVeh": (1950, 2005), "yearacc": (1995, 2005)}
    columns = {name: Column(type="whole", range=ends) for name, ends in ranges.items()}
    columns |= {name: Column(categories=tuple(sorted({*frame[name]}))) for name in categorical}
    areas = frame[[*columns]].groupby(frame.caseid.str.split(":").str[0])
    return make_study("crashes", columns, "severe"), [rows.to_numpy(object, na_value=None) for _, rows in areas]


def measure(study: Study, tables: Sequence[Array], seed: int, folder: Path) -> Iterator[tuple[str, float]]:
    """Each model's area under the ROC curve for one random split."""
    xgboost = import_module("xgboost")
    draw = np.random.default_rng(seed)
    masks = [draw.random(len(rows)) < 0.25 for rows in tables]
    training_rows = [rows[~mask] for rows, mask in zip(tables, masks, strict=True)]
    train = _pooled(study, training_rows)
    test = _pooled(study, [t[mask] for t, mask in zip(tables, masks, strict=True)])
    sites = {f"site-{n}": write_site(study, rows, folder / str(n)) for n, rows in enumerate(training_rows)}
    names = used_columns = tuple(study.columns)[:-1]

    def matrix(columns: dict[str, Array], column_names: Sequence[str]) -> Any:
        inputs = np.stack([columns[name] for name in column_names], 1)
        return xgboost.DMatrix(inputs, columns[study.outcome], feature_names=[*column_names])

    for kind in RISK_MODELS:
        analysis = risk_model(study, kind, hold_out=False)
        # Masks don't change a bit of these sums.
        version = simulate(sites, algorithm=analysis, rounds=most_sums(analysis), secure="off").state_dict()
        model, _ = load_model(version)
        used_columns = model.columns
        risk = model(test)
        yield f"federated {kind}", area(test[study.outcome], risk)
        if kind != "network":
            _check_file(xgboost_json(version), matrix(test, names), risk)
    for column_names, description in {names: "all columns", used_columns: "same columns"}.items():
        for name, options in POOLED.items():
            fitted = xgboost.train({"objective": "binary:logistic", **options}, matrix(train, column_names), 100)
            yield (
                f"pooled xgboost, {description}, {name}",
                area(test[study.outcome], fitted.predict(matrix(test, column_names))),
            )


def area(ill: Array, risk: Array) -> float:
    """Under the ROC curve."""
    ranks = rankdata(risk)
    n = ill.sum()
    return float((ranks[ill > 0].sum() - n * (n + 1) / 2) / (n * (len(ill) - n)))


def _check_file(text: str, rows: Any, risk: Array) -> None:
    """xgboost predicts the same risks, and shap's contributions add up to them."""
    booster = import_module("xgboost").Booster(model_file=bytearray(text.encode()))
    np.testing.assert_allclose(booster.predict(rows), risk, atol=1e-6, rtol=0)
    explainer = import_module("shap").TreeExplainer(booster)
    log_odds = explainer.shap_values(rows.slice([*range(100)])).sum(1) + explainer.expected_value
    np.testing.assert_allclose(1 / (1 + np.exp(-log_odds)), risk[:100], atol=1e-6, rtol=0)


def _pooled(study: Study, tables: Sequence[Array]) -> dict[str, Array]:
    rows = np.vstack(tables)
    return {
        name: encode_column(column, rows[:, position].tolist())
        for position, (name, column) in enumerate(study.columns.items())
    }


def write_site(study: Study, rows: Array, folder: Path) -> StudySite:
    folder.mkdir()
    with (folder / "rows.csv").open("w") as file:
        write_rows(file, [[*study.columns], *rows.tolist()])
    (folder / "study.toml").write_text(study_text(study))
    (folder / "map.toml").write_text('study = "study.toml"\ntable = "rows.csv"\n')
    return StudySite(folder / "map.toml")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--crashes", type=Path, help="use this file instead of the heart data")
    parser.add_argument("--splits", type=int, default=1, help="random splits into training and test rows")
    arguments = parser.parse_args()
    areas = defaultdict[str, list[float]](list)
    study, tables = crashes(arguments.crashes) if arguments.crashes else heart()
    print(f"{sum(map(len, tables))} rows at {len(tables)} sites; mean area under the ROC curve:")
    for seed in range(arguments.splits):
        with TemporaryDirectory() as folder:
            for name, value in measure(study, tables, seed, Path(folder)):
                areas[name].append(value)
    for name, aucs in areas.items():
        print(f"{name:42} {np.mean(aucs):.4f}")


if __name__ == "__main__":
    main()
