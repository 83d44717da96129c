"""A study's trees or curves in xgboost's JSON format, which xgboost and shap open.

Inputs are numbers in the study's units, categories by their position from 0, and NaN for missing values. The file has
no gains, and rounded row counts instead of summed Hessians: exact statistics of splits help to reconstruct data.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import RiskFit, read_result

from .bins import NEVER, count_bins

NO_PARENT = 2**31 - 1  # the parent of a root
NO_CHILD = -1  # the children of a leaf
FORMAT = (2, 1, 0)  # the version of xgboost whose format this is


def xgboost_json(version: Mapping[str, Tensor]) -> str:
    """Return the text of an xgboost model file that predicts the same risks as a study's trees or curves.

    Curves become one tree for each column.

    Raises:
        OperatorError: The version has neither trees nor curves, or has trees without the row counts that xgboost needs.
    """
    result = read_result(version)
    # "cover" has the rounded number of people in each node of a tree, or in each bin of a curve.
    if not isinstance(result, RiskFit) or "cover" not in version:
        raise OperatorError("this result has no xgboost file: run murmur study fit with --trees or --curves")

    names = [name for name in result.dictionary["columns"] if name != result.outcome]
    lists = {name: tensor.tolist() for name, tensor in version.items()}
    if result.kind == "trees":
        roots = [_read_subtree(lists, tree, node=0) for tree in range(len(lists["value"]))]
    else:
        bin_counts = count_bins(version["edges"])
        roots = [_curve_as_tree(lists, column, bin_count) for column, bin_count in enumerate(bin_counts)]

    model = {
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(roots))},
        "iteration_indptr": [*range(len(roots) + 1)],
        "tree_info": [0] * len(roots),
        "trees": [{"id": index, **_tree_fields(root, len(names))} for index, root in enumerate(roots)],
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
    """A node of a tree, with everything below it.

    Attributes:
        value: A leaf's log-odds, or a split's threshold. Rows below the threshold go to the left child.
        cover: The number of rows in the node.
        column: The column of a split.
        missing_left: 1 if missing values go to the left child.
        children: The left and the right child; none for a leaf.
    """

    value: float
    cover: float
    column: int = 0
    missing_left: int = 0
    children: tuple[_Node, ...] = ()


def _split(column: int, threshold: float, left: _Node, right: _Node, missing_left: int = 0) -> _Node:
    return _Node(threshold, left.cover + right.cover, column, missing_left, (left, right))


def _read_subtree(model: Mapping[str, Any], tree: int, node: int) -> _Node:
    """Return a node of one of the model's trees with its descendants. The children of node i are 2i + 1 and 2i + 2."""
    column = model["column"][tree][node]
    if column < 0:
        cover = model["cover"][tree][node] or 1.0  # a root has no count
        return _Node(model["value"][tree][node], cover)

    left = _read_subtree(model, tree, 2 * node + 1)
    right = _read_subtree(model, tree, 2 * node + 2)
    cut = model["cut"][tree][node]
    return _split(column, model["edges"][column][cut], left, right, missing_left=model["left"][tree][node])


def _curve_as_tree(model: Mapping[str, Any], column: int, bin_count: int) -> _Node:
    """Return a column's curve as a balanced tree with a leaf for each bin. An unused column is a single leaf."""

    def leaf(bin_index: int) -> _Node:
        return _Node(model["curve"][column][bin_index], model["cover"][column][bin_index])

    def subtree(start: int, stop: int) -> _Node:
        middle = (start + stop) // 2
        if middle == start:
            return leaf(start)
        threshold = model["edges"][column][middle - 1]
        return _split(column, threshold, subtree(start, middle), subtree(middle, stop))

    missing = leaf(-1)  # the last slot
    if not model["used"][column]:
        return missing
    # Every known value is below NEVER, so only missing values go right.
    return _split(column, NEVER, subtree(start=0, stop=bin_count), missing)


def _tree_fields(root: _Node, column_count: int) -> dict[str, Any]:
    """Return a tree as xgboost stores it: as lists with an entry for each node.

    The nodes are in breadth-first order, because xgboost expects a right child directly after the left one.
    """
    nodes = [root]
    parents = [NO_PARENT]
    left_children = list[int]()
    for index, node in enumerate(nodes):  # the list grows while it is read
        left_children.append(len(nodes) if node.children else NO_CHILD)
        nodes += node.children
        parents += [index] * len(node.children)

    parameters = {"num_deleted": 0, "num_feature": column_count, "num_nodes": len(nodes), "size_leaf_vector": 1}
    return {
        "tree_param": {name: str(value) for name, value in parameters.items()},
        "parents": parents,
        "left_children": left_children,
        "right_children": [NO_CHILD if left == NO_CHILD else left + 1 for left in left_children],
        "split_indices": [node.column for node in nodes],
        "split_conditions": [node.value for node in nodes],
        "split_type": [0] * len(nodes),
        "default_left": [node.missing_left for node in nodes],
        "base_weights": [0.0 if node.children else node.value for node in nodes],
        "sum_hessian": [node.cover for node in nodes],
        "loss_changes": [0.0] * len(nodes),
        **dict.fromkeys(("categories", "categories_nodes", "categories_segments", "categories_sizes"), ()),
    }
