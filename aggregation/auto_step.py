"""The server's step of `auto` and a script's SCAFFOLD: FedAvg, with the sites' mean gradient as the server's state."""

from collections.abc import Collection, Iterator
from contextlib import ExitStack
from pathlib import Path

from murmur.protocol.controls import (
    CONTROL,
    GAINS,
    controls_file,
    without_controls,
)
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import DTYPES, Layout
from murmur.protocol.wire import Array, to_bf16

from .piece_files import PieceWriter
from .pieces import Piece
from .server import server_step


def auto_step(
    recipe: Recipe,
    version: Path,
    layout: Layout,
    mean: Iterator[Piece],
    out_version: Path,
    out_state: Path,
    *,
    factor: float = 1.0,
    round: int = 0,
    resting: Collection[str] = (),
) -> None:
    """Write the next version, and the control variates that sites download with it.

    `mean` has the tensors that sites send. The parameters move by `factor` times their mean. The control variates
    of `resting` tensors are zero, and are left out.
    """
    method = recipe.method
    whole_layout = controls_file(method, layout)
    dtypes = {spec.name: spec.dtype for spec in whole_layout.tensors}
    zeros = {CONTROL + name for name in resting} if method.derives_controls else {*resting} - {GAINS}

    with ExitStack() as files:
        new_state = PieceWriter(files, out_state, without_controls(whole_layout, zeros))

        def write_control(name: str, first: int, values: Array) -> None:
            if name not in zeros:
                new_state.write(name, first, _stored_as(values, dtypes[name]))

        def model_pieces() -> Iterator[Piece]:
            for piece in mean:
                if piece.name.startswith(CONTROL):
                    write_control(*piece)
                    continue

                control = CONTROL + piece.name
                is_parameter = control in dtypes
                if is_parameter and method.derives_controls:
                    write_control(control, piece.first, -piece.values)
                yield Piece(piece.name, piece.first, factor * piece.values) if is_parameter and factor != 1 else piece

        server_step(version, layout, model_pieces(), Strategy(), None, out_version, None, round)


def _stored_as(values: Array, dtype: str) -> Array:
    return to_bf16(values) if dtype == "BF16" else values.astype(DTYPES[dtype], copy=False)
