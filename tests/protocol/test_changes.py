"""The change between two versions gives the later one bit for bit, and a damaged change gives an error."""

import hashlib
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.protocol.changes import PIECE_BYTES, apply_change, write_change
from murmur.protocol.errors import PeerError
from murmur.protocol.tensors import Layout, TensorSpec, write_file

UNIT = 3.1e-7
VALUES = PIECE_BYTES // 4 + 1000  # so that a tensor has two records
Tensors = dict[str, np.ndarray[Any, Any]]


def versions(spread: float, size: int = VALUES) -> tuple[Tensors, Tensors]:
    """Two versions: "w" moves by multiples of UNIT, and the other tensors don't."""
    rng = np.random.default_rng(0)
    old = {
        "w": rng.normal(0, 0.05, size).astype(np.float32),
        "running_var": rng.random(50, np.float32),
        "half": rng.random(20).astype(np.float16),
        "steps": np.array([7]),
        "empty": np.zeros(0, np.float32),
    }
    integers = np.rint(rng.normal(0, spread, size))
    new = {name: values + values.dtype.type(1) for name, values in old.items()}
    return old, new | {"w": old["w"] + (integers * UNIT).astype(np.float32)}


def write_files(folder: Path, old: Tensors, new: Tensors) -> None:
    dtypes = {"float32": "F32", "float16": "F16", "int64": "I64"}
    layout = Layout(tuple(TensorSpec(name, dtypes[values.dtype.name], values.shape) for name, values in old.items()))
    write_file(folder / "old", old, layout)
    write_file(folder / "new", new, layout)
    write_change(folder / "old", folder / "new", dict.fromkeys(old, UNIT), folder / "change")


def check_round_trip(folder: Path, old: Tensors, new: Tensors) -> float:
    """Return the change's bits for each value of "w"."""
    write_files(folder, old, new)
    out = io.BytesIO()
    sha256 = apply_change(folder / "old", folder / "change", out)
    assert out.getvalue() == (folder / "new").read_bytes()
    assert sha256 == hashlib.sha256(out.getvalue()).hexdigest()
    return 8 * (folder / "change").stat().st_size / len(old["w"])


@pytest.mark.parametrize(("spread", "most_bits"), [(0, 0.2), (3, 4.2), (100, 10.5), (5000, 16.1)])
def test_a_change_needs_few_more_bits_than_its_integers_have(spread: float, most_bits: float, tmp_path: Path) -> None:
    assert check_round_trip(tmp_path, *versions(spread)) < most_bits


def test_values_that_follow_no_rule_are_kept_exactly(tmp_path: Path) -> None:
    old, new = versions(100)
    old["w"][:5] = [-np.inf, np.nan, -0.0, 0.0, 3e38]
    new["w"][:7] = [-np.inf, np.nan, 0.0, -0.0, -3e38, np.inf, 1.0]
    assert check_round_trip(tmp_path, old, new) < 10.5


def test_a_tensor_that_has_moved_by_other_steps_is_no_larger_than_in_its_file(tmp_path: Path) -> None:
    old, new = versions(100)
    new["w"] *= np.float32(1.1)
    assert check_round_trip(tmp_path, old, new) < 32.1


@pytest.mark.slow
def test_a_damaged_change_is_refused_or_gives_the_hash_of_what_it_wrote(tmp_path: Path) -> None:
    write_files(tmp_path, *versions(100, size=300))
    intact = (tmp_path / "change").read_bytes()
    version = (tmp_path / "new").read_bytes()
    cut = [intact[:length] for length in range(0, len(intact), 17)]
    flipped = [intact[:i] + bytes([intact[i] ^ 0x55]) + intact[i + 1 :] for i in range(0, len(intact), 3)]

    refused = 0
    for damaged in (*cut, *flipped, intact + intact):
        (tmp_path / "change").write_bytes(damaged)
        out = io.BytesIO()
        try:
            sha256 = apply_change(tmp_path / "old", tmp_path / "change", out)
        except PeerError:
            refused += 1
        else:
            assert sha256 == hashlib.sha256(out.getvalue()).hexdigest()
        assert len(out.getvalue()) <= len(version)
    assert refused > len(cut)
