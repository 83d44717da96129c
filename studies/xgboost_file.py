"""A study's trees or curves in xgboost's JSON format, which xgboost and shap open.

Inputs are numbers in the study's units, categories by their position from 0, and NaN for missing values. The file has
no gains, and rounded row counts instead of summed Hessians: exact statistics of splits help to reconstruct data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import RiskFit, read_result

from .bins import MISSING, NEVER, sizes

NO_PARENT = 2**31 - 1
FORMAT = (2, 1, 0)  # the version of xgboost whose format this is


def xgboost_json(version: Mapping[str, Tensor]) -> str:
    """The file's text. Raises OperatorError for a version that has neither trees nor curves."""
    result = read_result(version)
    if not isinstance(result, RiskFit) or "cover" not in version:
        raise OperatorError("this result has no xgboost file: run murmur study fit with --trees or --curves")
    names = [name for name in result.dictionary["columns"] if name != result.outcome]
    lists = {name: tensor.tolist() for name, tensor in version.items()}
    if result.kind == "trees":
        roots = [_tree(lists, tree, 0) for tree in range(len(lists["value"]))]
    else:
        roots = [_curve(lists, column, size) for column, size in enumerate(sizes(version["edges"]))]
    model = {
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(roots))},
        "iteration_indptr": [*range(len(roots) + 1)],
        "tree_info": [0] * len(roots),
        "trees": [{"id": n, **_arrays(root, len(names))} for n, root in enumerate(roots)],
    }
    learner = {
        "attributes": {"dictionary": json.dumps(result.dictionary, ensure_ascii=False), "event": result.target},
        "feature_names": names,
        "feature_types": ["float"] * len(names),
        "gradient_booster": {"name": "gbtree", "model": model},
        "learner_model_param": {
            "base_score": f"{float(version['base'].sigmoid()):.8E}",
            "boost_from_average": "1",
            "num_class": "0",
            "num_feature": str(len(names)),
            "num_target": "1",
        },
        "objective": {"name": "binary:logistic", "reg_loss_param": {"scale_pos_weight": "1"}},
    }
    return json.dumps({"learner": learner, "version": FORMAT}, ensure_ascii=False)


@dataclass(frozen=True, slots=True, eq=False)
class _Node:
    """value: a leaf's log-odds, or the threshold below which rows go to the first child. cover: its rows."""

    value: float
    cover: float
    column: int = 0
    missing_left: int = 0
    children: tuple[_Node, ...] = ()


def _split(column: int, threshold: float, left: _Node, right: _Node, missing_left: int = 0) -> _Node:
    return _Node(threshold, left.cover + right.cover, column, missing_left, (left, right))


def _tree(model: Mapping[str, Any], tree: int, node: int) -> _Node:
    column, cut, left, value, cover = (model[name][tree][node] for name in ("column", "cut", "left", "value", "cover"))
    if column < 0:
        return _Node(value, cover or 1.0)
    first = _tree(model, tree, 2 * node + 1)
    second = _tree(model, tree, 2 * node + 2)
    return _split(column, model["edges"][column][cut], first, second, left)


def _curve(model: Mapping[str, Any], column: int, size: int) -> _Node:
    """A tree with a leaf for each bin."""

    def between(start: int, end: int) -> _Node:
        if (middle := (start + end) // 2) == start:
            return _Node(model["curve"][column][start], model["cover"][column][start])
        return _split(column, model["edges"][column][middle - 1], between(start, middle), between(middle, end))

    missing = between(MISSING, MISSING + 1)
    return _split(column, NEVER, between(0, size), missing) if model["used"][column] else missing


def _arrays(root: _Node, columns: int) -> dict[str, Any]:
    """Nodes in breadth-first order: xgboost expects a right child directly after the left one."""
    nodes = [root]
    parents = [NO_PARENT]
    left = list[int]()
    for number, node in enumerate(nodes):
        left.append(len(nodes) if node.children else -1)
        nodes += node.children
        parents += [number] * len(node.children)
    about = {"num_deleted": 0, "num_feature": columns, "num_nodes": len(nodes), "size_leaf_vector": 1}
    return {
        "tree_param": {name: str(value) for name, value in about.items()},
        "parents": parents,
        "left_children": left,
        "right_children": [child + (child > 0) for child in left],
        "split_indices": [node.column for node in nodes],
        "split_conditions": [node.value for node in nodes],
        "split_type": [0] * len(nodes),
        "default_left": [node.missing_left for node in nodes],
        "base_weights": [0.0 if node.children else node.value for node in nodes],
        "sum_hessian": [node.cover for node in nodes],
        "loss_changes": [0.0] * len(nodes),
        **dict.fromkeys(("categories", "categories_nodes", "categories_segments", "categories_sizes"), ()),
    }
