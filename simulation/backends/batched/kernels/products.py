"""Compiled products of small matrices; needs numba.

K = terms of a sum, M and N = rows, I = numbers in a row
"""

from .arithmetic import Array, compiled
from .instructions import Code, Vectors, as_intrinsic


@compiled
def add_products(factor_KM: Array, rows_KI: Array, sum_MI: Array) -> None:
    """Add factor_KMᵀ · rows_KI to sum_MI: row m of the sum gains Σ factor_KM[k, m] · rows_KI[k] over all k.

    K may be several axes. The arrays may be views with any strides, but the numbers along I must be consecutive.
    """
    _add_products(factor_KM, rows_KI, sum_MI)


@compiled
def add_dot_products(left_MI: Array, right_NI: Array, sum_MN: Array) -> None:
    """Add left_MI · right_NIᵀ to sum_MN. The numbers along I must be consecutive."""
    _add_dot_products(left_MI, right_NI, sum_MN)


def _write_add_products(code: Code, factor_KM: Vectors, rows_KI: Vectors, sum_MI: Vectors) -> None:
    """Keep up to six rows of the sum in two registers each, while all terms pass."""
    *terms, width = rows_KI.shape
    for block in code.blocks(sum_MI.shape[0], sizes=(6, 4, 1)):
        for run in code.blocks(width, sizes=(2 * sum_MI.lanes, *sum_MI.run_lengths)):
            sums = [code.variable(sum_MI.load([m], run)) for m in block]

            for k in code.indices(terms):
                row = rows_KI.load(k, run)
                for m, total in zip(block, sums, strict=True):
                    factor = factor_KM.load(k, [m])
                    code.add_product(code.repeat(factor, len(run)), row, to=total)

            for m, total in zip(block, sums, strict=True):
                sum_MI.store([m], run, code.read(total))


def _write_add_dot_products(code: Code, left_MI: Vectors, right_NI: Vectors, sum_MN: Vectors) -> None:
    """Keep the products of up to five left rows and two right rows in a register each, and sum its lanes at the end."""
    lanes = sum_MN.lanes
    for right_block in code.blocks(right_NI.shape[0], sizes=(2, 1)):
        for left_block in code.blocks(left_MI.shape[0], sizes=(5, 3, 1)):
            pairs = [(m, n) for m in left_block for n in right_block]
            sums = [code.variable(sum_MN.constant(0, lanes)) for _ in pairs]

            for run in code.blocks(left_MI.shape[1], sizes=left_MI.run_lengths):
                for (m, n), total in zip(pairs, sums, strict=True):
                    left = code.pad(left_MI.load([m], run), lanes)
                    right = code.pad(right_NI.load([n], run), lanes)
                    code.add_product(left, right, to=total)

            for (m, n), total in zip(pairs, sums, strict=True):
                product = code.sum_lanes(code.read(total))
                sum_MN.store([m], [n], code.add(sum_MN.load([m], [n]), product))


_add_products = as_intrinsic(_write_add_products)
_add_dot_products = as_intrinsic(_write_add_dot_products)
