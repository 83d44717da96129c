"""A header's library is input from a site, and a folder is written from it."""

import json

import numpy as np
import pytest

from murmur.protocol import library
from murmur.protocol.errors import BadUpdate
from murmur.protocol.library import library_of, pack, unpack
from murmur.protocol.tensors import Layout
from murmur.protocol.wire import from_bf16, to_dithered_bf16


@pytest.mark.parametrize("name", ["../config.json", "/etc/a.json", "a/../../b.json", "model.py", "weights.bin"])
def test_a_folder_has_no_code_and_no_file_outside(name: str):
    folder = {"package": "peft", "loader": "AutoPeftModel", "files": {name: pack(b"")}, "weights": {}}
    with pytest.raises(BadUpdate, match="invalid library"):
        library_of(Layout((), library=json.dumps({"folder": folder})))


def test_a_file_is_not_unpacked_beyond_its_limit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(library, "MAX_FILE_BYTES", 100)
    assert unpack(pack(b"a" * 99)) == b"a" * 99
    with pytest.raises(BadUpdate, match="more than 100 bytes"):
        unpack(pack(b"a" * 1000))


def test_bfloat16_keeps_changes_of_a_tenth_of_its_step():
    step = 2.0**-7
    weights = np.ones(50, np.float32)
    for round_n in range(1, 101):
        weights = from_bf16(to_dithered_bf16(weights + np.float32(step / 10), 0, round_n))
    assert weights == pytest.approx(1 + 10 * step, abs=2 * step)
    assert (from_bf16(to_dithered_bf16(weights, 0, 7)) == weights).all()
