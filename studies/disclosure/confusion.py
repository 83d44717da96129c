"""Suppression of small cells in an evaluation's confusion matrices, and of the metrics that would reveal them."""

from typing import Any

import torch
from torch import Tensor

from murmur.protocol.evaluation.results import Estimate, Scores

from .cells import CELL_SITES, Counts

# M = models, T = matrices of a model (one, or one for each binary output), C = classes.
# A matrix has a row for each true class and a column for each predicted one. A finding's matrix has only the
# examples with its label. The rules assume that a reader knows its total, and that all repeated rows may be in it.

_MORE_THAN_ANY_COUNT = 2.0**50


def suppress_small_cells(scores: Scores, counts: Counts) -> Scores:
    """Add the confusion matrix to the scores, and remove everything that shows or reveals a small cell.

    Args:
        scores: The pooled figures of one model, or of two that are compared.
        counts: (M, T, C, C) the counts of the confusion matrices over all sites.
    """
    model_count, table_count = counts.rows.shape[:2]
    hidden_MTCC = torch.zeros(counts.rows.shape, dtype=torch.bool)
    for model in range(model_count):
        for table in range(table_count):
            hidden_MTCC[model, table] = _cells_to_suppress(counts[model, table])

    def is_safe(estimate: Estimate, model: int) -> bool:
        return _is_safe(estimate, scores.kind, counts[model], hidden_MTCC[model])

    # "against" has the second model's metrics. A matrix is only published for the first model, if it has just one.
    update: dict[str, Any] = {
        "metrics": [estimate for estimate in scores.metrics if is_safe(estimate, model=0)],
        "against": [estimate for estimate in scores.against if is_safe(estimate, model=1)],
        "differences": [
            estimate for estimate in scores.differences if is_safe(estimate, model=0) and is_safe(estimate, model=1)
        ],
        "confusion": _published_matrix(counts[0, 0], hidden_MTCC[0, 0]) if table_count == 1 else [],
    }
    # A lower bound on the sites that have each true class.
    sites_by_outcome = counts.sites[0, 0].amax(1)
    if scores.outcomes and sites_by_outcome.min() < CELL_SITES:  # these figures would count one site's patients
        update |= {"outcomes": [], "calibration": [], "roc": []}
    if scores.kind == "findings" and table_count > 1:
        is_shared_T = counts.sites[0].amax(2).amin(1) >= CELL_SITES  # the same rule for each finding's curve
        update["roc"] = [curve if is_shared else [] for curve, is_shared in zip(scores.roc, is_shared_T, strict=False)]
    return scores.model_copy(update=update)


def _published_matrix(table: Counts, hidden_CC: Tensor) -> list[list[int | None]]:
    rows = table.rows.masked_fill(hidden_CC, -1).long().tolist()
    return [[None if count < 0 else count for count in row] for row in rows]


def _is_safe(estimate: Estimate, kind: str, counts: Counts, hidden_TCC: Tensor) -> bool:
    """Return whether a metric of one model reveals none of the suppressed cells of its (T, C, C) counts.

    Recall, specificity and precision each give one count of correct predictions, and accuracy gives the sum of all
    such counts. These are on the diagonal. The area and the Brier score don't depend on the matrix.
    """
    if estimate.name in ("auc", "brier"):
        return True

    hidden_correct_TC = hidden_TCC.diagonal(dim1=1, dim2=2)
    if estimate.name == "accuracy":
        if not hidden_correct_TC.any():
            return True
        # Their sum is safe if several are suppressed, and enough people in their classes were predicted wrongly.
        wrong_TC = counts.people.sum(2) - counts.people.diagonal(dim1=1, dim2=2)
        wrong_people = (wrong_TC * hidden_correct_TC).sum()
        return bool(hidden_correct_TC.sum() > 1 and wrong_people >= counts.limit)

    # `estimate.of` is the metric's class. In the other kinds, it is the output, each with a 2 x 2 matrix.
    if kind == "classes":
        return not hidden_correct_TC[0, estimate.of]
    output = estimate.of or 0
    outcome = 0 if estimate.name == "specificity" else 1
    return not hidden_correct_TC[output, outcome]


def _cells_to_suppress(table: Counts) -> Tensor:
    """Return the (C, C) mask of the small cells, and of those that would reveal them with a row's or column's total.

    If a small cell could still be computed from what remains, the whole matrix is suppressed.
    """
    hidden = table.small()
    while True:
        hidden_before = int(hidden.sum())
        for index in range(len(hidden)):
            _suppress_complements(table[index], hidden[index])
            _suppress_complements(table[:, index], hidden[:, index])
        if int(hidden.sum()) == hidden_before:
            break

    if (table.small() & _solvable_cells(table, hidden)).any():
        return torch.ones_like(hidden)
    return hidden


def _suppress_complements(line: Counts, hidden_C: Tensor) -> None:
    """Extend the mask of a row or column in place, until its total reveals neither a small group nor a single cell."""
    hidden_C |= line.with_complements(hidden_C)
    candidates = ~hidden_C & (line.people > 0)
    if hidden_C.sum() == 1 and candidates.any():
        smallest = line.people.masked_fill(~candidates, _MORE_THAN_ANY_COUNT).argmin()
        hidden_C[smallest] = True


def _solvable_cells(table: Counts, hidden_CC: Tensor) -> Tensor:
    """Return the suppressed cells that follow from the published ones and the sums that a reader can know.

    Each known sum is a linear equation for the suppressed cells. A cell is determined if its unit vector lies in the
    row space of these equations, which is when the projection onto that space has a 1 on its diagonal.
    """
    # Each equation is a (C, C) matrix with a 1 for each cell in the sum.
    class_count = len(hidden_CC)
    diagonal = torch.eye(class_count, dtype=torch.float64)
    row_sums = diagonal[:, :, None].expand(-1, -1, class_count)
    column_sums = row_sums.mT
    known_sums = [
        row_sums[table.people.sum(1) >= table.limit],  # the denominators of recall
        column_sums[~hidden_CC.diagonal()],  # the denominators of precision
        diagonal[None],  # the correct predictions, from a run's accuracy
        row_sums.sum(0)[None],  # all examples
    ]

    equations = torch.cat(known_sums)[:, hidden_CC]
    projection = torch.linalg.pinv(equations) @ equations
    return hidden_CC.masked_scatter(hidden_CC, projection.diagonal() > 1 - 1e-6)
