"""Only runs that repay it use compiled kernels."""

from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from alike import Classes, recipe
from stored_runs import cut_in
from torch import nn

from murmur.simulation import simulate
from murmur.simulation.backends.batched import kernel_choice
from murmur.simulation.backends.batched.compiled import Compiled

pytestmark = pytest.mark.slow

RECIPE = recipe(rounds=4)
PLANNED_STEPS = 4 * 5 * 2 * 3  # rounds, clients, epochs, batches


def dense() -> nn.Module:
    return nn.Linear(12, 4)


def clients() -> dict[str, Classes]:
    return {f"site-{number}": Classes(dense, number, 12, (12,), torch.float32) for number in range(6)}


@pytest.fixture
def compiler(monkeypatch: pytest.MonkeyPatch) -> Mock:
    compiler = Mock(return_value=None)
    monkeypatch.setattr(Compiled, "of", compiler)
    return compiler


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("backend", "compiles"), [("auto", False), ("vectorized", True)])
def test_a_short_run_compiles_only_on_request(compiler: Mock, backend, compiles: bool):
    assert simulate(clients(), RECIPE, backend=backend).backend == "vectorized"
    assert compiler.called == compiles


@pytest.mark.release
@pytest.mark.parametrize(("min_steps", "compiles"), [(PLANNED_STEPS, True), (PLANNED_STEPS + 1, False)])
def test_a_run_keeps_its_choice_if_it_is_resumed_for_its_last_round(
    compiler: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, min_steps: int, compiles: bool
):
    monkeypatch.setattr(kernel_choice, "MIN_STEPS", min_steps)
    run = cut_in(4, tmp_path, monkeypatch, clients(), RECIPE)
    assert compiler.called == compiles

    compiler.reset_mock()
    simulate(clients(), store=tmp_path, resume=run)
    assert compiler.called == compiles
