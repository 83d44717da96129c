"""What a simulation trains: its clients, its recipe and its algorithm, from the arguments of `simulate`."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from murmur.aggregation.algorithm.base import Algorithm
from murmur.engine.model.initial_weights import shared_values_in
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.recipes.rounds import Strategy
from murmur.rounds.algorithms import check_server_optimizer

from .algorithms import algorithm_for_resume, load_included_algorithm, resolve, resumed_flower_strategy
from .central_test import ONLY_SHARED_MODEL, CentralTest, hold_out, is_personalized
from .data_review import review_clients
from .federation import Federation
from .resolve_recipe import Secure, check_unchanged, report_provenance, resolve_recipe

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class Overrides:
    """The arguments of `simulate` that replace parts of the recipe. None leaves a part as it is."""

    strategy: Strategy | None
    train: Mapping[str, Any] | None
    rounds: int | None
    seed: int | None
    cohort: int | None
    secure: Secure
    dp: Dp | None

    def kept_by_resuming(self) -> list[str]:
        """Return the dotted names of those that a resumed run can't change."""
        values = {"rounds": self.rounds, "seed": self.seed, "dp": self.dp}
        names = [name for name, value in values.items() if value is not None]
        names += [f"train.{name}" for name in self.train or ()]
        if self.strategy and not self.strategy.custom:
            names += [f"strategy.{name}" for name in ("name", "mu", "server", "server_lr", "server_options")]
        return names


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """A simulation that is ready to start.

    Attributes:
        held_out: The clients that only give their data to the central test.
        algorithm: None if the engine has it built in.
        first_model: None for the task's own.
    """

    participants: Federation
    held_out: Federation | None
    recipe: Recipe
    provenance: Provenance
    overrides: Overrides
    algorithm: Algorithm | None
    test: CentralTest | None
    first_model: Path | None

    @property
    def masking(self) -> str:
        """How a new run masks its updates: "off", "ideal" (the same sums without masks) or "real"."""
        if not self.recipe.secure.on:
            return "off"
        return "ideal" if self.overrides.secure == "ideal" else "real"

    def resuming(self, stored: Recipe) -> Plan:
        """Return the plan that continues a stored run, whose recipe the caller's arguments must not contradict."""
        algorithm = algorithm_for_resume(stored.strategy, self.algorithm)
        strategy = resumed_flower_strategy(stored.strategy, self.recipe.strategy)
        check_unchanged(stored, self.recipe, self.overrides.kept_by_resuming())

        participants = self.participants.with_algorithm(algorithm)
        recipe = stored.model_copy(update={"strategy": strategy})
        return replace(self, participants=participants, recipe=recipe, algorithm=algorithm)


def make_plan(
    clients: Federation,
    base: Recipe | None,
    overrides: Overrides,
    *,
    algorithm: Algorithm | None,
    test: CentralTest | None,
    first_model: Path | None,
    has_world: bool,
    is_resumed: bool,
    prefers_auto: bool,
    prints: bool,
) -> Plan:
    """Prepare the clients, apply the overrides to the `base` recipe, and find the algorithm."""
    clients = _prepared(clients, base, overrides, first_model)
    participants, held_out = _divided(clients, base, overrides, test)

    if algorithm is not None:
        # A built-in equivalent replaces the algorithm, and the strategy then selects it.
        strategy, algorithm = resolve(algorithm, overrides.strategy or (base.strategy if base else None))
        overrides = replace(overrides, strategy=strategy)
    recipe, provenance = resolve_recipe(
        base,
        participants,
        strategy=overrides.strategy,
        train=overrides.train,
        rounds=overrides.rounds,
        seed=overrides.seed,
        cohort=overrides.cohort,
        secure=overrides.secure,
        dp=overrides.dp,
        has_world=has_world,
        is_resumed=is_resumed,
        prefers_auto=prefers_auto,
    )
    provenance = provenance.model_copy(update={"notes": (*participants.shared.notes, *provenance.notes)})
    report_provenance(provenance, prints=prints)

    if algorithm is None and recipe.strategy.custom:
        strategy, algorithm = load_included_algorithm(recipe.strategy)
        recipe = recipe.model_copy(update={"strategy": strategy})
    if algorithm is not None and not is_resumed:
        check_server_optimizer(algorithm, recipe.strategy)
    if test and is_personalized(algorithm):
        log.warning(f"{recipe.strategy.name} {ONLY_SHARED_MODEL}")

    return Plan(
        participants=participants.with_algorithm(algorithm),
        held_out=held_out,
        recipe=recipe,
        provenance=provenance,
        overrides=overrides,
        algorithm=algorithm,
        test=test,
        first_model=first_model,
    )


def _prepared(clients: Federation, base: Recipe | None, overrides: Overrides, first_model: Path | None) -> Federation:
    """Give the clients the recipe's options and their shared values, and warn of differences in their data."""
    if base:
        clients = clients.with_task_options(base.code_options)
    privacy = Dp.model_validate(overrides.dp or (base.dp if base else Dp()))
    clients.share_values(
        shared_values_in(first_model), is_private=privacy.mode != "off", is_sample_public=privacy.public_sample
    )
    review_clients(clients)
    return clients


def _divided(
    clients: Federation, base: Recipe | None, overrides: Overrides, test: CentralTest | None
) -> tuple[Federation, Federation | None]:
    """Return the clients that train, and those that the central test holds out."""
    if not test or not test.clients:
        return clients, None
    recipe_seed = base.seed if base else 0
    return hold_out(clients, test.clients, recipe_seed if overrides.seed is None else overrides.seed)
