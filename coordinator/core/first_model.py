"""How a run gets its version 0: from an uploaded model, or from one that a client creates in round 0.

Round 0 (`preparing.py`) has the states, deadlines and uploads of a plain round. The other clients compare names, shapes
and frozen weights with their own task when they load the model, as in every round.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from murmur.aggregation.algorithm.installed import installed
from murmur.aggregation.control_variates import first_version, without_extras
from murmur.privacy.dp.plan import check_run
from murmur.privacy.terms import may_widen, terms_of
from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.errors import OperatorError
from murmur.protocol.library import library_of
from murmur.protocol.messages import Assignment
from murmur.protocol.preparation import Preparation
from murmur.protocol.recipe import Recipe
from murmur.protocol.shared_values import require_public_sample
from murmur.protocol.tensors import FLOATS, Layout, copy_with_values, read_layout

from ..blobs import Blobs, Mark
from ..store.attempts import Attempt, Outcome
from . import masked_round

MAX_MODEL_BYTES = 64 << 30


@dataclass(frozen=True, kw_only=True, slots=True)
class Start:
    """What a run starts with.

    Attributes:
        recipe: The run's recipe, which an installed algorithm may have completed.
        sha256: The blob of version 0.
        bytes: Its size.
        state: The blob of the server's first state, if the run has an installed algorithm.
        plan: That algorithm's plan for round 1.
    """

    recipe: Recipe
    sha256: str
    bytes: int
    state: str | None = None
    plan: RoundPlan | None = None

    def as_outcome(self) -> Outcome:
        """Return it as the result of round 0. Nothing is summed, so there is no manifest."""
        return Outcome(
            sha256=self.sha256,
            bytes=self.bytes,
            optimizer=self.state,
            metrics={},
            facts={},
            manifest="",
            plan=self.plan,
            recipe=self.recipe,
        )


def with_values(blobs: Blobs, sha256: str, values: str) -> str:
    """Store a model with these shared values in its header, and return the new blob."""
    with blobs.new() as path:
        copy_with_values(blobs.path(sha256), path, values)
        return blobs.adopt(path)


def prepare(
    recipe: Recipe,
    sha256: str,
    blobs: Blobs,
    *,
    check_flower: Callable[[Recipe, Layout], None],
    begin: Callable[[Recipe, str], Start],
) -> Start:
    """Check that the recipe can train a model, and make the model the run's version 0.

    Args:
        recipe: The run's recipe.
        sha256: The blob of the initial model.
        blobs: Has that blob, and gets version 0 if that differs.
        check_flower: Checks a Flower strategy against the model's layout, outside the API's process.
        begin: Lets an installed algorithm begin the run from a model's blob, outside the API's process.

    Raises:
        OperatorError: The recipe can't train this model.
    """
    path = blobs.keep(sha256)
    layout = read_layout(path)
    library_of(layout)  # it must be valid
    if recipe.rounds:
        _check_trainable(recipe, layout)
    check_run(recipe, without_extras(layout))  # the settings of differential privacy
    require_public_sample(layout.shared, recipe.dp)
    if recipe.strategy.flower:
        check_flower(recipe, without_extras(layout))

    # Version 0 differs from the model if control variates must be added or removed, or compiled names changed.
    with blobs.new() as version_path:
        is_rewritten = first_version(path, layout, recipe.method, version_path)
        version = blobs.adopt(version_path) if is_rewritten else sha256

    if recipe.strategy.custom:
        start = begin(recipe, version)
    else:
        start = Start(recipe=recipe, sha256=version, bytes=blobs.path(version).stat().st_size)

    for replaced in {sha256, version} - {start.sha256}:  # no row will name it, but it is no lost model
        blobs.mark(Mark.DISCARDED, replaced)
    return start


def _check_trainable(recipe: Recipe, layout: Layout) -> None:
    """Raise OperatorError if the server's optimizer can't train a model of this layout."""
    float_tensors = [tensor for tensor in layout.tensors if tensor.dtype in FLOATS]
    if not recipe.strategy.custom and not float_tensors:
        raise OperatorError("the model has no floating-point tensors to train")

    if recipe.strategy.server == "Muon":
        for tensor in float_tensors:
            is_trained = tensor.name not in layout.buffers and tensor.numel
            if is_trained and len(tensor.shape) != 2:
                raise OperatorError(
                    f"Muon needs matrices, and {tensor.name!r} is not one: choose another strategy.server"
                )


def algorithm_file(recipe: Recipe, configured_files: Mapping[str, str]) -> str:
    """Return the file of the recipe's algorithm, one of Murmur's or of murmur.toml; otherwise raise OperatorError."""
    files = installed(configured_files)
    if recipe.strategy.name not in files:
        raise OperatorError(
            f"this coordinator has no algorithm {recipe.strategy.name!r}, only {', '.join(sorted(files))}: name its "
            "file in murmur.toml, in the table [coordinator.algorithms]"
        )
    return files[recipe.strategy.name]


def preliminary_assignment(
    attempt: Attempt, client: str, fence: int, online: Sequence[str], preparation: Preparation | None = None
) -> Assignment:
    """Return an assignment that asks a client to prepare a run, or to approve it.

    No cohort exists yet. So that the site can judge a masked run by its policy, the assignment has the terms that a
    round would have among this client and the others that are `online`, or among the sites that have `keys`.
    """
    recipe = attempt.recipe
    if not attempt.base:  # there is no version yet, so a model without tensors stands in
        empty_model = Layout(()).header()
        attempt = replace(attempt, base=hashlib.sha256(empty_model).hexdigest(), base_bytes=len(empty_model))

    # With a threshold of 0, the assignment gets no terms of secure aggregation.
    plain_assignment = masked_round.assignment(replace(attempt, threshold=0), client, fence)
    plain_assignment = plain_assignment.model_copy(update={"preparation": preparation})
    if not recipe.secure.on:
        return plain_assignment

    others = [name for name in recipe.cohort.among([*online]) if name != client]
    cohort = [client, *others][: recipe.asked]
    group_size = len(cohort) // (recipe.secure.groups or 1)  # each group is summed separately
    sum_size = max(group_size, recipe.min_updates_per_sum)
    if preparation and (with_keys := preparation.counting or preparation.comparison):
        cohort = [*with_keys.keys]
        sum_size = len(cohort)
    terms = terms_of(recipe, tuple(sorted(cohort[:sum_size])), recipe.mask_graph(sum_size))
    # With another cap than in round 1, the difference between the totals would show a large site's size.
    max_weight = recipe.strategy.weight_cap if may_widen(recipe) else recipe.strategy.narrow_weight_cap
    return plain_assignment.model_copy(update={"secure": terms, "max_weight": max_weight})
