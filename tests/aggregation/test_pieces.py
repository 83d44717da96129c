"""Sums and steps in pieces give the same bits as with whole tensors."""

import os
from pathlib import Path

import numpy as np
import pytest

from murmur.aggregation import server
from murmur.aggregation.pieces import mean_vector, pieces_of
from murmur.aggregation.weighted_sum import Contribution, weighted_mean
from murmur.protocol.errors import BadUpdate
from murmur.protocol.optimizers import ELEMENTWISE
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import DTYPES, Layout, TensorSpec, write_file
from murmur.protocol.wire import to_bf16

SHAPES = {"F64": (3, 47), "F32": (5, 61), "F16": (130,), "BF16": (67,), "I32": (70,), "BOOL": (65,)}
OTHERS = (TensorSpec("a scalar", "F64", ()), TensorSpec("empty", "F32", (0, 2)), TensorSpec("buffer", "F32", (99,)))
MODEL = Layout((*(TensorSpec(dtype, dtype, shape) for dtype, shape in SHAPES.items()), *OTHERS), frozenset({"buffer"}))
OPTIONS = {"SGD": {"momentum": 0.9}, "Adagrad": {"initial_accumulator_value": 0.1}, "AdamW": {"amsgrad": True}}


def random_file(path: Path, layout: Layout, seed: int) -> Path:
    rng = np.random.default_rng(seed)
    arrays = {t.name: np.asarray(3 * rng.standard_normal(t.shape)) for t in layout.tensors}
    for t in layout.tensors:
        arrays[t.name] = to_bf16(arrays[t.name]) if t.dtype == "BF16" else arrays[t.name].astype(DTYPES[t.dtype])
    write_file(path, arrays, layout)
    return path


def updates(folder: Path, layout: Layout) -> list[Contribution]:
    paths = [random_file(folder / f"update{n}", layout, n) for n in range(3)]
    return [Contribution(client=path.name, path=path, weight=0.3 + n) for n, path in enumerate(paths)]


@pytest.mark.parametrize("wire", ["fp32", "bf16"])
def test_the_mean_in_pieces_is_the_whole_mean(tmp_path: Path, wire):
    layout = MODEL.update(wire)
    given = updates(tmp_path, layout)
    whole, pieces = weighted_mean(given, layout), list(pieces_of(mean_vector(given, layout, chunk=50), layout, 64))
    assert sum(len(piece.values) for piece in pieces) == sum(t.numel for t in layout.tensors)
    for name, first, values in pieces:
        assert values.tobytes() == whole[name].reshape(-1)[first : first + 64].tobytes()


def test_an_update_that_is_cut_while_threads_read_it_is_named(tmp_path: Path):
    layout = Layout((TensorSpec("weight", "F32", (5000,)),))
    given = updates(tmp_path, layout)
    vector = mean_vector(given, layout, chunk=50)
    next(vector)

    os.truncate(given[1].path, layout.file_bytes - 1)
    with pytest.raises(BadUpdate, match="the update of update1 is truncated"):
        list(vector)


@pytest.mark.parametrize("name", sorted(ELEMENTWISE))
def test_steps_in_pieces_write_the_same_files(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch):
    strategy = Strategy(server=name, server_lr=0.03, server_options=OPTIONS.get(name, {}))
    mean = weighted_mean(updates(tmp_path, MODEL.update()), MODEL.update())

    def files(size: int) -> list[bytes]:
        monkeypatch.setattr(server, "PIECE", size)
        version, state = random_file(tmp_path / "version", MODEL, 9), None
        for n in range(3):
            outputs = tmp_path / f"version{n}", tmp_path / f"state{n}"
            assert server.server_step(version, MODEL, mean, strategy, state, *outputs)
            version, state = outputs
        return [path.read_bytes() for path in outputs]

    assert files(64) == files(1 << 20)
