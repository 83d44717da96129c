"""`phase_of` reads the phase from the tensors that stored versions have, so their names are spelled out here."""

import pytest
import torch

from murmur import Tensors
from murmur.studies import evaluation, regression, risk_model, statistics
from murmur.studies.disclosure import analysis


def model_with(names: str) -> Tensors:
    return Tensors({name: torch.zeros(0) for name in names.split()})


@pytest.mark.parametrize(
    ("names", "phase"),
    [
        ("start", "count"),
        ("start verdict/confirm", "count"),
        ("counted", "compute"),
        ("counted published", "published"),
    ],
)
def test_an_analysis_counts_then_computes_then_is_published(names: str, phase: str):
    assert analysis.phase_of(model_with(names)) is analysis.Phase(phase)


@pytest.mark.parametrize(
    ("names", "phase"),
    [
        ("weights adjusted", "start"),
        ("weights started unadjusted", "fit"),
        ("weights started fitted", "check"),
        ("weights started fitted checked", "fixed_effects"),
        ("weights started fitted checked averaged", "random_effects"),
    ],
)
def test_a_regression_is_in_the_phase_after_its_latest_marker(names: str, phase: str):
    assert regression.phase_of(model_with(names)) is regression.Phase(phase)


@pytest.mark.parametrize(
    ("names", "kind", "phase"),
    [
        ("model against", "classes", "describe"),
        ("model scales", "classes", "histograms"),
        ("model scales", "findings", "labels"),
        ("model scales pooled_findings", "findings", "histograms"),
        ("model scales placements", "classes", "moments"),
        ("model scales placements findings", "classes", "finished"),
    ],
)
def test_an_evaluation_is_in_the_phase_of_the_first_tensor_that_it_lacks(names: str, kind: str, phase: str):
    model = model_with(names)
    if "scales" in model:  # the same round stores the kind and width of the predictions, as lengths
        model["kind"] = torch.zeros(evaluation.KINDS.index(kind))
        model["width"] = torch.zeros(2)
    assert evaluation.phase_of(model) is evaluation.Phase(phase)


@pytest.mark.parametrize(("names", "phase"), [("window", "totals"), ("window quartile_cells", "quartiles")])
def test_statistics_look_for_quartiles_once_their_cells_are_known(names: str, phase: str):
    assert statistics.phase_of(model_with(names)) is statistics.Phase(phase)


@pytest.mark.parametrize(
    ("names", "phase"),
    [("base", "bins"), ("step/0", "training"), ("step/0 step/1", "training"), ("step/0 step/1 step/2", "test")],
)
def test_a_risk_model_with_two_steps_is_tested_after_three_sums(names: str, phase: str):
    assert risk_model.phase_of(model_with(names), training_steps=2) is risk_model.Phase(phase)
