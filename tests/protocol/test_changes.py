"""The change between two versions gives the later one bit for bit, and a damaged change gives an error."""

import hashlib
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.protocol.changes import PIECE_BYTES, apply_change, record_of_step, records_of_rest
from murmur.protocol.errors import PeerError
from murmur.protocol.tensors import Layout, TensorSpec, write_file

UNIT = float(np.float32(3.1e-7))
VALUES = PIECE_BYTES // 4 + 1000  # so that a tensor has two records
Tensors = dict[str, np.ndarray[Any, Any]]


def version_and_step(spread: float, size: int = VALUES) -> tuple[Tensors, Tensors]:
    """The tensor "w" moves by multiples of UNIT, and the others don't."""
    rng = np.random.default_rng(0)
    old = {
        "w": rng.normal(0, 0.05, size).astype(np.float32),
        "running_var": rng.random(50, np.float32),
        "half": rng.random(20).astype(np.float16),
        "steps": np.array([7]),
        "empty": np.zeros(0, np.float32),
    }
    step = {name: np.ones_like(values) for name, values in old.items()}
    return old, step | {"w": np.rint(rng.normal(0, spread, size)).astype(np.int16) * np.float32(UNIT)}


def write_files(folder: Path, old: Tensors, step: Tensors) -> None:
    dtypes = {"float32": "F32", "float16": "F16", "int64": "I64"}
    layout = Layout(tuple(TensorSpec(name, dtypes[values.dtype.name], values.shape) for name, values in old.items()))
    write_file(folder / "old", old, layout)
    write_file(folder / "new", {name: old[name] + step[name].astype(old[name].dtype) for name in old}, layout)

    records: dict[int, bytes] = {}
    for first in range(0, len(step["w"]), PIECE_BYTES // 4):
        offset = layout.offsets()["w"] + 4 * first
        if record := record_of_step(offset, step["w"][first : first + PIECE_BYTES // 4], UNIT):
            records[offset] = record
    with (folder / "new").open("rb") as new:
        (folder / "change").write_bytes(b"".join([*records.values(), *records_of_rest(folder / "old", new, records)]))


def check_round_trip(folder: Path, old: Tensors, step: Tensors) -> float:
    """Return the change's bits for each value of "w"."""
    write_files(folder, old, step)
    out = io.BytesIO()
    sha256 = apply_change(folder / "old", folder / "change", out)
    assert out.getvalue() == (folder / "new").read_bytes()
    assert sha256 == hashlib.sha256(out.getvalue()).hexdigest()
    return 8 * (folder / "change").stat().st_size / len(old["w"])


@pytest.mark.parametrize(("spread", "most_bits"), [(0, 0.2), (3, 4.2), (100, 10.5), (5000, 16.1)])
def test_a_change_needs_few_more_bits_than_its_integers_have(spread: float, most_bits: float, tmp_path: Path) -> None:
    assert check_round_trip(tmp_path, *version_and_step(spread)) < most_bits


def test_special_values_are_kept_exactly(tmp_path: Path) -> None:
    old, step = version_and_step(100)
    old["w"][:5] = [-np.inf, np.nan, -0.0, 0.0, 3e38]
    step["w"][:5] = [UNIT, UNIT, 0.0, 0.0, UNIT]
    assert check_round_trip(tmp_path, old, step) < 10.5


def test_a_mean_in_float64_gives_the_same_version(tmp_path: Path) -> None:
    old, step = version_and_step(5000)
    step["w"] = np.rint(step["w"].astype(float) / UNIT) * UNIT
    assert check_round_trip(tmp_path, old, step) < 16.1


def test_a_tensor_that_has_moved_by_other_steps_is_no_larger_than_in_its_file(tmp_path: Path) -> None:
    old, step = version_and_step(100)
    step["w"] *= np.float32(1.1)
    assert 32 < check_round_trip(tmp_path, old, step) < 32.1


@pytest.mark.slow
def test_a_damaged_change_is_refused_or_gives_the_hash_of_what_it_wrote(tmp_path: Path) -> None:
    write_files(tmp_path, *version_and_step(100, size=300))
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
