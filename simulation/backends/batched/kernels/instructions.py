"""Writes vector instructions for the innermost loops of compiled code; needs numba.

These loops are only fast if a block of numbers stays in the processor's vector registers, and LLVM does not arrange
that for plain loops. A function that writes instructions runs once, while numba compiles. Its loops over a `range` or a
list are unrolled, and its loops over `Code.blocks` or `Code.indices` become loops in the compiled code.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

Value = Any  # a value in LLVM's code

FUSED = ("contract",)  # allows fused multiply-add


def register_bits(context: Any) -> int:
    """Return the width of the vectors for the processor for which numba compiles, and by which it keys its cache.

    Without AVX-512, it is that of AVX2. LLVM maps these vectors to the registers of other processors.
    """
    _, _, features = context.codegen().magic_tuple()
    return 512 if "+avx512f" in features.split(",") else 256


class Code:
    """Writes loops, and arithmetic on vectors of numbers."""

    def __init__(self, builder: Any) -> None:
        self._builder = builder

    def blocks(self, length: Value, sizes: Sequence[int]) -> Iterator[list[Value]]:
        """Cover range(length) with as many blocks as fit of each size in turn, and yield a block's indices."""
        builder = self._builder
        start = length.type(0)
        for size in sizes:
            step = length.type(size)
            remainder = builder.urem(builder.sub(length, start), step)
            stop = builder.sub(length, remainder)
            with cgutils.for_range_slice(builder, start, stop, step) as (first, _):
                yield [builder.add(first, length.type(offset)) for offset in range(size)]
            start = stop

    def indices(self, shape: Sequence[Value]) -> Iterator[list[Value]]:
        """Loop over all indices of an array of this shape."""
        with ExitStack() as loops:
            yield [loops.enter_context(cgutils.for_range(self._builder, length)).index for length in shape]

    def variable(self, vector: Value) -> Value:
        return cgutils.alloca_once_value(self._builder, vector)

    def read(self, variable: Value) -> Value:
        return self._builder.load(variable)

    def write(self, vector: Value, to: Value) -> None:
        self._builder.store(vector, to)

    def add(self, left: Value, right: Value) -> Value:
        return self._builder.fadd(left, right, flags=FUSED)

    def add_product(self, left: Value, right: Value, to: Value) -> None:
        """Add the product of two vectors to a variable."""
        product = self._builder.fmul(left, right, flags=FUSED)
        self.write(self.add(self.read(to), product), to)

    def count(self, variable: Value) -> None:
        """Add 1 to all lanes of a variable."""
        vector = self.read(variable)
        self.write(self.add(vector, vector.type([1] * vector.type.count)), to=variable)

    def compare(self, left: Value, operator: str, right: Value) -> Value:
        """Return for each lane whether the comparison holds. It does not for NaN."""
        return self._builder.fcmp_ordered(operator, left, right)

    def is_nan(self, vector: Value) -> Value:
        return self._builder.fcmp_unordered("uno", vector, vector)

    def either(self, first_condition: Value, second_condition: Value) -> Value:
        return self._builder.or_(first_condition, second_condition)

    def where(self, condition: Value, if_true: Value, if_false: Value) -> Value:
        return self._builder.select(condition, if_true, if_false)

    def repeat(self, vector: Value, lanes: int) -> Value:
        """Return a vector with the first number in all lanes."""
        return self._pick(vector, [0] * lanes)

    def pad(self, vector: Value, lanes: int) -> Value:
        """Return the vector with zeros after it."""
        return self._pick(vector, [min(lane, vector.type.count) for lane in range(lanes)])

    def sum_lanes(self, vector: Value) -> Value:
        """Return a vector of one number, the sum of all."""
        while half := vector.type.count // 2:
            vector = self.add(self._pick(vector, range(half)), self._pick(vector, range(half, 2 * half)))
        return vector

    def _pick(self, vector: Value, lanes: Sequence[int]) -> Value:
        """Return these lanes of the vector. The lane after its last one is zero."""
        mask = ir.Constant(ir.VectorType(ir.IntType(32), len(lanes)), [*lanes])
        return self._builder.shuffle_vector(vector, vector.type(None), mask)


class Vectors:
    """Writes loads and stores of an array's numbers, as vectors along its last axis.

    Attributes:
        lanes: How many of its numbers fit a register.
        run_lengths: The lengths of the vectors with which to cover a row.
    """

    def __init__(self, context: Any, builder: Any, array_type: Any, array: Value) -> None:
        self._context = context
        self._builder = builder
        self._type = array_type
        self._array = context.make_array(array_type)(context, builder, array)
        self._number_type = context.get_data_type(array_type.dtype)
        self._alignment = array_type.dtype.bitwidth // 8
        self.shape = cgutils.unpack_tuple(builder, self._array.shape)
        number_bits = array_type.dtype.bitwidth
        widest_bits = register_bits(context)
        self.lanes = widest_bits // number_bits
        vector_lengths = [bits // number_bits for bits in (512, 256, 128) if bits <= widest_bits]
        self.run_lengths = *vector_lengths, 1

    def constant(self, number: float, lanes: int) -> Value:
        """Return a vector of the array's type with this number in all lanes."""
        return ir.VectorType(self._number_type, lanes)([number] * lanes)

    def load(self, row: list[Value], run: list[Value]) -> Value:
        return self._builder.load(self._pointer(row, run), align=self._alignment)

    def store(self, row: list[Value], run: list[Value], vector: Value) -> None:
        self._builder.store(vector, self._pointer(row, run), align=self._alignment)

    def _pointer(self, row: list[Value], run: list[Value]) -> Value:
        first = cgutils.get_item_pointer(self._context, self._builder, self._type, self._array, [*row, run[0]])
        return self._builder.bitcast(first, ir.VectorType(self._number_type, len(run)).as_pointer())


def as_intrinsic(write: Callable[[Code, Vectors, Vectors, Vectors], None]) -> Any:
    """Return a function of three arrays for compiled code, whose instructions `write` writes."""

    def generate_code(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        arrays = [Vectors(context, builder, *typed) for typed in zip(signature.args, arguments, strict=True)]
        write(Code(builder), *arrays)
        return context.get_dummy_value()

    def define(_: Any, first: Any, second: Any, third: Any) -> Any:
        return types.none(first, second, third), generate_code

    return intrinsic(define)
