"""What the sums of `auto` contain when sites come and go, with the real site's and server's code."""

from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from murmur.aggregation.auto_step import auto_step
from murmur.aggregation.pieces import Piece
from murmur.engine.local.choose import rule_for
from murmur.engine.local.correction import SGD_STRENGTH, STRENGTH, Correction
from murmur.engine.model.files import write_tensors
from murmur.engine.script.inside.own_steps import applying
from murmur.engine.task.job import Job
from murmur.protocol.controls import GAINS
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.training import Parallel, Train
from murmur.protocol.tensors import LARGE_MODEL

AUTO = parse_recipe({"name": "t", "task": "t", "strategy": {"name": "auto"}})
SITES = 4
STEPS = 2
VALUES = 3 * SITES * STEPS
EVERYONE = range(SITES)


def job_for(folder: Path, **fields) -> Job:
    files = {"model": folder / "model", "update": folder / "update"}
    settings = {"train": Train(), "mu": 0.0, "metrics": (), "seed": 0, "client": "a", "algorithm": "auto"}
    return Job(id="job", kind="train", rounds=2, **files, **settings, **{"round": 2} | fields)


def sums_of(
    cohorts: Sequence[Sequence[int]],
    gradient: Callable,
    folder: Path,
    steps: Sequence[int] = (STEPS,) * SITES,
    momentum: float = 0.0,
) -> np.ndarray:
    """Return what the coordinator sees: for each round, the mean update and the mean control variate."""
    layout = write_tensors({"w": torch.zeros(VALUES).double()}, folder / "model")
    states: dict[int, Path] = {}
    controls = None
    seen = []
    for round, cohort in enumerate(cohorts):
        uploads = []
        gains = []
        for site in cohort:
            weight = nn.Parameter(torch.zeros(VALUES).double())
            job = job_for(folder, round=round + 1, own=states.get(site), controls=controls)
            correction = Correction(job, {"w": weight})
            optimizer = torch.optim.SGD([weight], 1 / STEPS, momentum)
            for step in range(steps[site]):
                weight.grad = gradient(round, site, step).double()
                correction.after_clipping(optimizer.param_groups)
                optimizer.step()
            outcome = correction.finish(steps[site])
            sent = outcome.tensors
            states[site] = folder / f"own-{site}-{round}"
            write_tensors(outcome.local_state, states[site])
            gains.append(sent[GAINS].numpy())
            uploads.append([weight.detach().numpy(), sent["control/w"].numpy()])

        update, control = np.mean(uploads, axis=0)
        seen += [update, control]
        mean = iter([Piece(GAINS, 0, np.mean(gains, axis=0)), Piece("control/w", 0, control), Piece("w", 0, update)])
        auto_step(AUTO, folder / "model", layout, mean, folder / "next", folder / "controls")
        controls = folder / "controls"
    return np.array(seen)


@pytest.mark.slow
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_no_combination_of_rounds_with_changing_sites_gives_one_sites_gradient(momentum: float, tmp_path: Path):
    # Each gradient is another unit vector, so a sum shows its coefficient for each.
    units = torch.eye(VALUES).view(3, SITES, STEPS, VALUES)
    possible_cohorts = [[site for site in EVERYONE if site != absent] for absent in (None, *EVERYONE)]
    for cohorts in product(possible_cohorts[:2], possible_cohorts[:3], possible_cohorts[:4]):
        seen = sums_of(cohorts, lambda *place: units[place], tmp_path, steps=(2, 1, 1, 1), momentum=momentum)
        for site in EVERYONE:
            of_others = seen[:, units[:, site].sum((0, 1)).numpy() == 0]
            # Whatever combination cancels the other sites also cancels this one.
            assert np.linalg.matrix_rank(of_others, 1e-9) == np.linalg.matrix_rank(seen, 1e-9), (cohorts, site)


@pytest.mark.parametrize("kind", ["Adadelta", "unknown"])
def test_no_mean_gradient_is_sent_beside_an_update_that_may_be_its_multiple(kind: str, tmp_path: Path):
    write_tensors({"w": torch.zeros(2)}, tmp_path / "model")
    weight = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.Adadelta([weight])
    correction = Correction(job_for(tmp_path), {"w": weight})
    for _ in range(3):
        weight.grad = torch.full((2,), 1e-4)
        correction.after_clipping(optimizer.param_groups if kind == "Adadelta" else [{"params": [weight], "lr": 1.0}])
        optimizer.step()
    assert torch.equal(correction.finish(3).tensors["control/w"], -weight if kind == "Adadelta" else torch.zeros(2))


@pytest.mark.parametrize("unscales", [False, True])
def test_a_step_that_a_fused_optimizer_skips_adds_no_overflow_to_the_mean(unscales: bool, tmp_path: Path):
    write_tensors({"w": torch.zeros(1, 2, 2, 2)}, tmp_path / "model")
    weight = nn.Parameter(torch.zeros(1, 2, 2, 2).to(memory_format=torch.channels_last))
    gradient = torch.arange(8.0).view(1, 2, 2, 2)
    optimizer = torch.optim.Adam([weight], fused=True)
    scaler = torch.amp.GradScaler("cpu")
    correction = Correction(job_for(tmp_path), {"w": weight})
    with applying(correction):
        for factor in (torch.inf, 2.0):
            optimizer.zero_grad()
            scaler.scale((weight * gradient * factor).sum()).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()

    write_tensors(correction.finish(1).tensors, tmp_path / "sent")
    assert torch.equal(load_file(tmp_path / "sent")["control/w"], gradient)


def test_a_site_that_cannot_correct_its_gradients_refuses_a_masked_round(tmp_path: Path):
    write_tensors({"w": torch.zeros(2)}, tmp_path / "model")
    with pytest.raises(OperatorError, match=r"remove \[parallel\]"):
        rule_for(job_for(tmp_path, is_masked=True, parallel=Parallel(shard=2)), {})


FIRST_OFFSET = SGD_STRENGTH / 2  # half a step from a site's gradient of 0 to the mean of 1


def constant(_round: int, site: int, _step: int) -> torch.Tensor:
    return torch.full((VALUES,), (0.0, 0.0, 0.0, 4.0)[site])


def test_a_site_that_has_left_fades(tmp_path: Path):
    seen = sums_of([EVERYONE, EVERYONE, range(3), range(3)], constant, tmp_path)
    last_offset = SGD_STRENGTH * (FIRST_OFFSET + (1 - FIRST_OFFSET) / 2)
    assert seen[1::2, 0] == pytest.approx([1, 1, last_offset, SGD_STRENGTH * last_offset])


def test_a_site_that_has_missed_a_round_does_not_use_its_outdated_gradient(tmp_path: Path):
    seen = sums_of([EVERYONE, range(3), EVERYONE], constant, tmp_path)
    assert seen[1::2, 0] == pytest.approx([1, FIRST_OFFSET, (3 * SGD_STRENGTH * FIRST_OFFSET + 4) / 4])


def test_a_large_model_keeps_its_correction_in_bfloat16_and_corrects_in_float32(tmp_path: Path):
    write_tensors({"w": torch.zeros(LARGE_MODEL)}, tmp_path / "model")
    weight = nn.Parameter(torch.zeros(LARGE_MODEL))
    groups = torch.optim.Adam([weight]).param_groups
    gradient = torch.linspace(1, 2, LARGE_MODEL)

    first = Correction(job_for(tmp_path, round=1), {"w": weight})
    weight.grad = gradient.clone()
    first.after_clipping(groups)
    outcome = first.finish(1)
    assert torch.equal(outcome.tensors["control/w"], gradient)
    assert {outcome.local_state[name].dtype for name in ("control/w", "control/w/offset")} == {torch.bfloat16}

    write_tensors(outcome.local_state, tmp_path / "own")
    write_tensors({"control/w": torch.zeros(LARGE_MODEL).bfloat16(), GAINS: torch.ones(1)}, tmp_path / "controls")
    second = Correction(job_for(tmp_path, own=tmp_path / "own", controls=tmp_path / "controls"), {"w": weight})
    weight.grad = torch.zeros(LARGE_MODEL)
    second.after_clipping(groups)
    assert torch.equal(weight.grad, -STRENGTH * gradient.bfloat16().float())
