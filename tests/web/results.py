"""Results of a study, as an earlier release stored them."""

import json
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.tensors import Layout, TensorSpec, write_file

VALUES = {
    "name": "heart",
    "outcome": "ill",
    "columns": {
        "chol": {"unit": "mmol/L", "range": [1, 20], "label": "<b>Cholesterol</b>"},
        "ill": {"categories": ["no", "yes"], "labels": {"yes": "sick"}},
        "rare": {"range": [0, 1]},
    },
}
ESTIMATE = {
    "term": "chol",
    "unit": "mmol/L",
    "error": 0.05,
    "p": 0.004,
    "coefficient": 0.2,
    "low": 0.1,
    "high": 0.3,
    "column": "chol",
    "label": "<b>Cholesterol</b>, per mmol/L",
}
FIT = {
    "kind": "regression", "family": "logistic", "formula": "ill ~ chol", "rows": 718, "sites": 3,
    "events": 380, "missing": {"chol": 79}, "deviance": 900.0,
    "estimates": [ESTIMATE | {"ratio": 1.24, "ratio_low": 1.1, "ratio_high": 1.38}],
}  # fmt: skip
STATISTICS = {
    "kind": "statistics", "rows": 797, "sites": 3,
    "columns": {
        "chol": {
            "known": 718, "mean": 6.384, "deviation": 1.51, "quartiles": [5.4, 6.2, 7.2], "histogram": [None, 400, 318]
        },
        "ill": {"known": 797, "counts": {"no": None, "yes": 394}},
        "rare": {"hidden": "few"},
    },
}  # fmt: skip
TREES = {
    "kind": "trees",
    "auc": 0.798,
    "events": 320,
    "tested": 157,
    "importance": {"chol": 1.0},
    "rows": 640,
    "sites": 3,
}
CURVES = TREES | {"kind": "curves", "auc": None, "curves": {"chol": [["< 5", -0.25], ["≥ 5", 0.5]]}}


def result_file(result: dict[str, Any], path: Path) -> bytes:
    texts = {"result": result, "dictionary": VALUES}
    data = {name: np.frombuffer(json.dumps(text).encode(), np.uint8) for name, text in texts.items()}
    write_file(path, data, Layout(tuple(TensorSpec(name, "U8", a.shape) for name, a in data.items())))
    return path.read_bytes()
