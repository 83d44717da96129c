"""How well a study's trees find rare outcomes at five sites, compared with xgboost on the pooled rows.

pip install xgboost-cpu scikit-learn
python -m benchmarks.rare_outcomes FOLDER

FOLDER has sales.npz, 10_cover.npz and 23_mammography.npz, each with the inputs `X` and the outcomes `y`.
benchmarks/README.md says where they come from. The trees have their default options, and the sums are masked.
"""

import argparse
import time
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from torch import Tensor

from murmur.simulation import simulate
from murmur.studies.design import Array
from murmur.studies.inference.performance import performance, pooled_sums
from murmur.studies.plan import most_sums, risk_model
from murmur.studies.predict import load_model
from murmur.studies.xgboost_file import xgboost_json
from murmur.tables.columns import Column
from murmur.tables.study import Study, make_study

from .study_models import write_site

# N = rows, K = columns

# The rows that the sites have, by file. The next `TEST_ROWS`, or all others, are the test.
SITE_ROWS = {"sales": 60_000, "10_cover": 30_000, "23_mammography": 7_455}
TEST_ROWS = 100_000
SITES = 5
MIN_PEOPLE = 5  # the sites' default minimum cell size
XGBOOST = {"objective": "binary:logistic", "learning_rate": 0.1, "max_delta_step": 1, "nthread": 1}
XGBOOST_TREES = 100


def measure(path: Path, split: int, *, masks: bool, hold_out: bool) -> dict[str, float]:
    """Return the figures for one random split of a file's rows. `split` is its seed."""
    xgboost = import_module("xgboost")
    average_precision = import_module("sklearn.metrics").average_precision_score

    with np.load(path) as file:
        inputs_NK = file["X"].astype(np.float32).astype(np.float64)
        outcomes_N = file["y"].astype(np.int64)
    order = np.random.default_rng(split).permutation(len(outcomes_N))
    at_sites = order[: SITE_ROWS[path.stem]]
    test = order[len(at_sites) :][:TEST_ROWS]

    study = _study_of(inputs_NK)
    version = _fit(study, inputs_NK[at_sites], outcomes_N[at_sites], masks=masks, hold_out=hold_out)
    model, _ = load_model(version)
    risks = model(dict(zip(study.columns, inputs_NK[test].T, strict=False)))

    exported = xgboost.Booster(model_file=bytearray(xgboost_json(version).encode()))
    export_error = np.abs(exported.inplace_predict(inputs_NK[test]) - risks).max()

    pooled = xgboost.train(XGBOOST, xgboost.DMatrix(inputs_NK[at_sites], outcomes_N[at_sites]), XGBOOST_TREES)
    return {
        "events at the sites": outcomes_N[at_sites].sum(),
        "test events": outcomes_N[test].sum(),
        "trees": average_precision(outcomes_N[test], risks),
        "as Murmur reports it": _reported_average_precision(risks, outcomes_N[test]),
        "largest difference of the exported file": export_error,
        "pooled xgboost": average_precision(outcomes_N[test], pooled.inplace_predict(inputs_NK[test])),
    }


def _study_of(inputs_NK: Array) -> Study:
    """Return a dictionary in which each input's range is from its lowest to its highest value, in whole numbers."""
    columns: dict[str, Column] = {}
    for index, values in enumerate(inputs_NK.T):
        lowest = float(np.floor(np.nanmin(values)))
        highest = float(np.ceil(np.nanmax(values)))
        columns[f"x{index}"] = Column(range=(lowest, highest))
    return make_study("rare", columns | {"y": Column(categories=("0", "1"))}, "y")


def _fit(study: Study, inputs_NK: Array, outcomes_N: Array, *, masks: bool, hold_out: bool) -> Mapping[str, Tensor]:
    """Divide the rows among the sites, and return the last version of a run that fits trees."""
    cells_NK = inputs_NK.astype(object)
    cells_NK[np.isnan(inputs_NK)] = None
    table = np.column_stack([cells_NK, outcomes_N.astype(str).astype(object)])
    trees = risk_model(study, "trees", hold_out=hold_out)

    with TemporaryDirectory() as folder:
        sites = {f"site-{n}": write_site(study, table[n::SITES], Path(folder, str(n))) for n in range(SITES)}
        secure = "real" if masks else "off"
        return simulate(sites, algorithm=trees, rounds=most_sums(trees), secure=secure, progress=False).state_dict()


def _reported_average_precision(risks: Array, outcomes: Array) -> float:
    """Return the average precision that a result would have for these test rows."""
    shares = torch.ones(len(risks), dtype=torch.float64)
    sums = pooled_sums(torch.from_numpy(risks), torch.from_numpy(outcomes).double(), shares)
    precision_recall = performance(sums, MIN_PEOPLE).precision_recall
    assert precision_recall
    return precision_recall.average_precision


def _figures_text(figures: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {value:.4g}" for name, value in figures.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the folder with the data")
    parser.add_argument("--data", nargs="+", choices=SITE_ROWS, default=[*SITE_ROWS], help="the files to measure")
    parser.add_argument("--splits", nargs="+", type=int, default=[0, 1, 2], help="the seeds of the random splits")
    parser.add_argument("--no-masks", dest="masks", action="store_false", help="add the sums without masks")
    parser.add_argument("--no-hold-out", dest="hold_out", action="store_false", help="learn from all rows at the sites")
    arguments = parser.parse_args()

    for name in arguments.data:
        path = arguments.folder / f"{name}.npz"
        by_split: list[dict[str, float]] = []
        for split in arguments.splits:
            start = time.monotonic()
            by_split.append(measure(path, split, masks=arguments.masks, hold_out=arguments.hold_out))
            print(
                f"{name}, split {split} ({time.monotonic() - start:.0f} s): {_figures_text(by_split[-1])}", flush=True
            )

        means = {figure: float(np.mean([figures[figure] for figures in by_split])) for figure in by_split[0]}
        print(f"{name}, mean: {_figures_text(means)}", flush=True)


if __name__ == "__main__":
    main()
