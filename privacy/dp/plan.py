"""Privacy budgets of recipes, before and during a run; shared by both sides."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Assignment, SecureTerms
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipe_sections import Dp
from murmur.protocol.tensors import Layout
from murmur.protocol.views import PrivacyView

from .accounting import Accountant, Epsilon, PrivacyEvent, epsilon, rounds_within
from .mechanisms import check_model
from .ring import Encoding, encoding_of

FEW = 10  # up to this many clients, noise that protects whole organizations exceeds the signal


def event_of(dp: Dp) -> PrivacyEvent:
    """The privacy event of one round. An adaptive count is included in `Dp.update_noise` and costs nothing extra."""
    return PrivacyEvent(noise_multiplier=dp.noise_multiplier)


def epsilon_of(recipe: Recipe, events: Iterable[PrivacyEvent], accountant: Accountant = "rdp") -> Epsilon:
    """The epsilon of a run's ledger."""
    return epsilon(events, recipe.dp.delta, accountant, unit="client", assumptions=_assumptions(recipe))


def check_run(recipe: Recipe, layout: Layout) -> None:
    """Raise OperatorError, with numbers and settings to change, if a run can't protect its clients as the recipe says.

    layout: of the model. Checks the tensors, the capacity of the ring, and the budget for all rounds.
    """
    dp = recipe.dp_of_round()
    if not dp.of_clients:
        return
    check_model(layout)
    if recipe.secure.on:
        # with n, the capacity of the ring falls and the share of honest clients grows
        for n in {recipe.cohort.min, recipe.cohort.asked}:
            fewest = max(recipe.mask_graph(n).threshold, recipe.fewest)
            bits = recipe.secure.ring_bits
            encoding_of(dp, n=n, fewest=fewest, dim=layout.float_numel, ring_bits=bits)
    if dp.budget:
        event = event_of(dp)
        fits = rounds_within(event, dp.budget, dp.delta, most=recipe.rounds)
        if fits < recipe.rounds:
            all_of_them = epsilon_of(recipe, [event] * recipe.rounds).value
            raise OperatorError(
                Why.ROUNDS_ABOVE_BUDGET(
                    rounds=recipe.rounds,
                    times=dp.noise_multiplier,
                    epsilon=f"{all_of_them:.3g}",
                    delta=dp.delta,
                    budget=dp.budget,
                    fits=fits,
                )
            )


def over_budget(recipe: Recipe, spent: Iterable[PrivacyEvent]) -> str:
    """Why one more round would exceed the budget; empty if it does not."""
    dp = recipe.dp
    if not dp.budget:
        return ""
    after = epsilon_of(recipe, [*spent, event_of(dp)])
    if after.value <= dp.budget:
        return ""
    return Why.BUDGET_SPENT(epsilon=f"{after.value:.3g}", delta=dp.delta, budget=dp.budget)


def round_encoding(assignment: Assignment, layout: Layout, terms: SecureTerms) -> Encoding:
    """How the clients of a masked round convert their updates to integers; layout: of the local model file.

    Raises OperatorError for a model that can't be protected, or a ring with too little capacity.
    """
    check_model(layout)
    return encoding_of(
        assignment.dp,
        n=len(terms.cohort),
        fewest=max(terms.threshold, terms.min_clients),
        dim=layout.float_numel,
        ring_bits=terms.ring_bits,
    )


def view_of(recipe: Recipe, events: Sequence[PrivacyEvent], accountant: Accountant = "rdp") -> PrivacyView:
    """A run's spent privacy, for display."""
    found = epsilon_of(recipe, events, accountant)
    spent = sum(event.count for event in events)
    return PrivacyView(**found.to_json(), budget=recipe.dp.budget, spent=spent, meaning=_meaning(recipe))


def _meaning(recipe: Recipe) -> str:
    if recipe.cohort.size <= FEW:
        return Why.FEW_CLIENTS(why=Why.CLIENT_LEVEL(), n=recipe.cohort.size, times=recipe.dp.noise_multiplier)
    return Why.CLIENT_LEVEL()


def _assumptions(recipe: Recipe) -> tuple[str, ...]:
    dp = recipe.dp
    noise = Why.TRUSTED_COORDINATOR()
    if dp.mode == "distributed":
        noise = Why.MOST_ADD_NOISE(n=dp.colluders) if dp.colluders else Why.ALL_ADD_NOISE()
    clipping = Why.CLIENTS_CLIP() if recipe.secure.on else Why.COORDINATOR_CHECKS()
    return (noise, clipping, Why.MODELS_ONLY(), Why.NO_AMPLIFICATION())
