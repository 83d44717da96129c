"""A comparison repeats an algorithm's runs after any edit in its module, and only then."""

import gc
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from murmur import Algorithm
from murmur.simulation.algorithm_identity import fingerprint

MODULE = """
import argparse, dataclasses, functools, logging, pathlib
from types import SimpleNamespace

import numpy as np
import torch

from murmur import Algorithm

{definitions}

class Mine(Algorithm):
    def step(self, server, mean):
        return used
"""
# Each defines `used`. The edit replaces the 1 that stands for VALUE by 5.
DEFINITIONS = {
    "second decorated function": "@torch.no_grad()\ndef a(): ...\n@torch.no_grad()\ndef b(): return VALUE\nused = a, b",
    "constructor": "class used:\n    def __init__(self): self.k = VALUE",
    "method of an object": "class Helper:\n    def k(self): return VALUE\nused = Helper()",
    "bound method": "class Helper:\n    def k(self): return VALUE\nused = Helper().k",
    "class attribute": "class Config:\n    k = VALUE\nused = Config()",
    "slots": "@dataclasses.dataclass(slots=True)\nclass Config:\n    k: int\nused = Config(VALUE)",
    "nested settings": "used = SimpleNamespace(server=SimpleNamespace(k=VALUE))",
    "list of arguments": "used = argparse.Namespace(betas=[VALUE, 0.9])",
    "numpy number": "used = np.int64(VALUE)",
    "path": "used = pathlib.Path('VALUE')",
    "partial": "def f(k): return k\nused = functools.partial(f, VALUE)",
    "cached function": "@functools.lru_cache\ndef used(): return VALUE",
    "keyword default": "K = VALUE\ndef used(*, k=K): return k",
    "lambda in an expression": "used = dict(a=0,\n  b=lambda: VALUE, c=0)",
    "long tensor in a list": "used = [torch.zeros(5000)]\nused[0][2500] = VALUE",
    "list that holds itself": "used = [VALUE]\nused.append(used)",
}


def algorithm_with(definitions: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Algorithm:
    path = folder / f"version_{len([*folder.iterdir()])}.py"
    path.write_text(MODULE.format(definitions=definitions))
    spec = spec_from_file_location("edited", path)
    assert spec and spec.loader
    module = module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "edited", module)
    spec.loader.exec_module(module)
    return module.Mine()


def hash_of(definitions: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    return fingerprint(algorithm_with(definitions, folder, monkeypatch), with_settings=True)


@pytest.mark.parametrize("case", DEFINITIONS)
def test_an_edit_changes_the_hash(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, again, edited = (
        hash_of(DEFINITIONS[case].replace("VALUE", value), tmp_path, monkeypatch) for value in "115"
    )
    assert first == again != edited


def test_the_garbage_collector_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    algorithm = algorithm_with(DEFINITIONS["slots"].replace("VALUE", "1"), tmp_path, monkeypatch)
    before = fingerprint(algorithm, with_settings=True)
    gc.collect()
    assert fingerprint(algorithm, with_settings=True) == before


def test_using_a_logger_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logger = "used = logging.getLogger('edited')"
    assert hash_of(logger, tmp_path, monkeypatch) == hash_of(f"{logger}\nused.debug('')", tmp_path, monkeypatch)


def test_the_hash_of_a_stored_run_does_not_depend_on_where_murmurs_functions_are(tmp_path, monkeypatch) -> None:
    hash_in_release_0_3_0 = "9b56dc352ef064ecf798aff6b7f2a36306096faf908833ac584997e65bdb810e"
    assert hash_of("from murmur import merge_lora as used", tmp_path, monkeypatch) == hash_in_release_0_3_0
