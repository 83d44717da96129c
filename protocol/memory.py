"""The memory that a recipe needs in the coordinator's aggregation worker, and the memory and disk at a site."""

from typing import NamedTuple

from .methods import Method
from .optimizers import ELEMENTWISE
from .recipes.recipe import Recipe
from .tensors import Layout

WORKER_BYTES = 430_000_000  # torch and a few pieces of the model
PER_MASKED_INTEGER = 44  # bytes: masked rounds sum integer tensors exactly, and not in pieces
SITE_BYTES = 900_000_000  # the libraries of a site's agent, trainer and script
SITE_RESERVE_BYTES = 16_000_000  # what a site's rounds leave free, for its record and its logs
MAX_CACHED_MODELS = 3  # at a site: the newest files; those of current assignments stay, too
_MOMENTS = 2  # Adam's, which is the usual optimizer with the most state


class Need(NamedTuple):
    """The recipe's setting that needs the whole model in memory, and its usual bytes per parameter."""

    setting: str
    per_parameter: int


class SiteNeeds(NamedTuple):
    """What a run needs at a site with one training process, if its optimizer is Adam.

    Attributes:
        memory_bytes: Without activations, data and a frozen base. With a GPU, all but `SITE_BYTES` is on the GPU.
        disk_bytes: Without `SITE_RESERVE_BYTES`, and the files that a site gives up if it lacks space.
    """

    memory_bytes: int
    disk_bytes: int


def site_needs(method: Method, model_bytes: int, update_bytes: int, *, is_script: bool) -> SiteNeeds:
    """Return the needs of a masked run, from the sizes of the model's file and of a plain update in float32."""
    # These count vectors of an update's size. A correction has an offset and a mean gradient.
    correction = 2 if method.has_controls else 0
    sent = 2 if method.sends_controls else 1
    kept_correction = 1 if method.repeats_data else correction  # `auto` keeps a large one in bfloat16
    state = kept_correction + (_MOMENTS if is_script else 0)  # a task's optimizer starts again in each round
    checkpoint = 0 if is_script else 1 + _MOMENTS + correction

    # Each round allocates its correction anew, and the allocator may still hold the memory of the last one.
    in_memory = 1 + _MOMENTS + 2 * correction  # the gradients come first
    on_disk = (
        sent * 2  # the update, and perhaps a copy without its resting tensors
        + state * 2  # before and after the round
        + checkpoint * 2
        + method.has_controls
    )
    versions_bytes = 2 * model_bytes  # the last one, and the download
    return SiteNeeds(
        memory_bytes=SITE_BYTES + model_bytes + in_memory * update_bytes,
        disk_bytes=versions_bytes + on_disk * update_bytes,
    )


def worker_bytes(recipe: Recipe, model: Layout) -> int:
    """Return the most memory that the worker usually needs for a round of this model."""
    total_bytes = WORKER_BYTES
    if need := whole_model_need(recipe):
        total_bytes += need.per_parameter * model.float_numel
    if recipe.secure.on:
        total_bytes += PER_MASKED_INTEGER * model.integer_numel
    return total_bytes


def whole_model_need(recipe: Recipe) -> Need | None:
    """Return why the worker holds a whole model, and at what cost; None if it sums and steps piece by piece."""
    strategy = recipe.strategy
    if strategy.custom:
        return Need(f'strategy.name = "{strategy.name}"', 48)  # measured with FedAdam as a file
    if strategy.flower:
        return Need(f'strategy.flower = "{strategy.flower}"', 48)
    if strategy.server not in ELEMENTWISE:
        return Need(f'strategy.server = "{strategy.server}"', 28)
    if recipe.secure.groups:
        return Need(f"secure.groups = {recipe.secure.groups}", 16)
    if strategy.combine != "mean":
        return Need(f'strategy.combine = "{strategy.combine}"', 9)
    return None
