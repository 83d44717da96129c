"""Whether a run is long enough to repay the compilation of kernels.

Kernels round differently than torch. So the choice depends only on the recipe, the model and the data, and never on
numba's cache or on the rounds that are left: one command gives one model, also if it is resumed.
"""

from collections.abc import Sequence
from statistics import fmean

from torch import nn

from murmur.protocol.recipe import Recipe

MIN_STEPS = 60_000  # compiling takes about 13 s, and saves 0.2 ms in each step of a dense network
MIN_STEPS_WITH_CONVOLUTIONS = 20_000  # about 50 s, and 2.5 ms for LeNet


def repays_kernels(module: nn.Module, recipe: Recipe, client_count: int, example_counts: Sequence[int]) -> bool:
    """Return whether the run plans enough optimizer steps. `example_counts` are those of a few of its clients."""
    cohort_size = min(recipe.asked or client_count, client_count)
    steps_per_job = fmean(map(recipe.train.steps_over, example_counts or [0]))
    planned_steps = recipe.rounds * cohort_size * steps_per_job

    has_convolutions = any(isinstance(layer, nn.Conv2d) for layer in module.modules())
    return planned_steps >= (MIN_STEPS_WITH_CONVOLUTIONS if has_convolutions else MIN_STEPS)
