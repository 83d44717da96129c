"""Privacy budgets of recipes, before and during a run; shared by both sides."""

from collections.abc import Iterable, Sequence

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Assignment, SecureTerms
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.tensors import Layout
from murmur.protocol.views import PrivacyView

from .accounting import Accountant, Epsilon, PrivacyEvent, epsilon, rounds_within
from .mechanisms import check_model
from .ring import Encoding, encoding_of

_FEW_CLIENTS = 10  # up to this many clients, noise that protects whole organizations exceeds the signal


def event_of(dp: Dp) -> PrivacyEvent:
    """Return the privacy event of one round. `Dp.sum_noise_multiplier` covers the adaptive clipping count."""
    return PrivacyEvent(noise_multiplier=dp.noise_multiplier)


def epsilon_of(recipe: Recipe, events: Iterable[PrivacyEvent], accountant: Accountant = "rdp") -> Epsilon:
    """Return the client-level epsilon of a run's ledger."""
    return epsilon(events, recipe.dp.delta, accountant, unit="client", assumptions=_assumptions(recipe))


def check_run(recipe: Recipe, layout: Layout) -> None:
    """Raise OperatorError, with numbers and settings to change, if a run can't protect its clients as the recipe says.

    This checks the tensors in the model's layout, the capacity of the ring, and the budget for all rounds. A run
    without client-level differential privacy always passes.
    """
    dp = recipe.dp_of_round()
    if not dp.of_clients:
        return
    check_model(layout)  # refuses buffers and integer tensors, such as BatchNorm's, which the noise would not cover

    if recipe.secure.on:
        # Check both extremes: with n, the capacity of the ring falls and the share of honest clients grows.
        for n in {recipe.cohort.min, recipe.cohort.asked}:
            min_clients = max(recipe.mask_graph(n).threshold, recipe.min_updates_per_sum)
            # This raises if the ring is too small.
            encoding_of(dp, n=n, min_clients=min_clients, dim=layout.float_numel, ring_bits=recipe.secure.ring_bits)

    if dp.budget:
        event = event_of(dp)
        affordable_rounds = rounds_within(event, dp.budget, dp.delta, most=recipe.rounds)
        if affordable_rounds < recipe.rounds:
            total_epsilon = epsilon_of(recipe, [event] * recipe.rounds).value
            raise OperatorError(
                Why.ROUNDS_ABOVE_BUDGET(
                    rounds=recipe.rounds,
                    times=dp.noise_multiplier,
                    epsilon=f"{total_epsilon:.3g}",
                    delta=dp.delta,
                    budget=dp.budget,
                    fits=affordable_rounds,
                )
            )


def over_budget(recipe: Recipe, spent: Iterable[PrivacyEvent]) -> str:
    """Return the reason why one more round would exceed the budget, or an empty string if it would not."""
    dp = recipe.dp
    if not dp.budget:
        return ""
    after = epsilon_of(recipe, [*spent, event_of(dp)])
    if after.value <= dp.budget:
        return ""
    return Why.BUDGET_SPENT(epsilon=f"{after.value:.3g}", delta=dp.delta, budget=dp.budget)


def round_encoding(assignment: Assignment, layout: Layout, terms: SecureTerms) -> Encoding:
    """Return how the clients of a masked round convert their updates to integers.

    `layout` is that of the local model file.

    Raises:
        OperatorError: The model can't be protected, or the ring has too little capacity.
    """
    check_model(layout)
    return encoding_of(
        assignment.dp,
        n=len(terms.cohort),
        min_clients=max(terms.threshold, terms.min_clients),
        dim=layout.float_numel,
        ring_bits=terms.ring_bits,
    )


def view_of(recipe: Recipe, events: Sequence[PrivacyEvent], accountant: Accountant = "rdp") -> PrivacyView:
    """Return the privacy that a run has spent, for display."""
    spent_epsilon = epsilon_of(recipe, events, accountant)
    releases = sum(event.count for event in events)
    return PrivacyView(**spent_epsilon.to_json(), budget=recipe.dp.budget, spent=releases, meaning=_meaning(recipe))


def _meaning(recipe: Recipe) -> str:
    """Explain what the guarantee protects, with a warning for a small cohort."""
    if recipe.cohort.size <= _FEW_CLIENTS:
        return Why.FEW_CLIENTS(why=Why.CLIENT_LEVEL(), n=recipe.cohort.size, times=recipe.dp.noise_multiplier)
    return Why.CLIENT_LEVEL()


def _assumptions(recipe: Recipe) -> tuple[str, ...]:
    """Return the sentences that state whom and what the guarantee relies on."""
    dp = recipe.dp
    noise = Why.TRUSTED_COORDINATOR()
    if dp.mode == "distributed":
        noise = Why.MOST_ADD_NOISE(n=dp.colluders) if dp.colluders else Why.ALL_ADD_NOISE()
    clipping = Why.CLIENTS_CLIP() if recipe.secure.on else Why.COORDINATOR_CHECKS()
    return (noise, clipping, Why.MODELS_ONLY(), Why.NO_AMPLIFICATION())
