"""Chooses the variant of SCAFFOLD or `auto` that a new run's sites compute. `protocol.methods` describes them."""

from ..errors import OperatorError
from ..methods import Variant
from .inputs import InputKind
from .recipe import Recipe


def choose_variant(recipe: Recipe, kind: InputKind, *, has_only_sgd: bool) -> Variant:
    """Return a run's `strategy.variant`.

    Args:
        recipe: The run's settings, without a variant.
        kind: What trains at the sites.
        has_only_sgd: Whether it is known that all steps are proportional to their gradients.

    Raises:
        OperatorError: Without a variant, the run's masked sums could reveal a site's update.
    """
    method = recipe.strategy.method
    if not method.has_controls or not recipe.rounds:
        return ""
    if method.has_controls_file:
        return "auto_one_sum" if has_only_sgd else ""
    if kind is InputKind.SCRIPT:
        return _scaffold_of_script(recipe, has_only_sgd)
    return "scaffold_one_sum" if recipe.secure.on else ""


def _scaffold_of_script(recipe: Recipe, has_only_sgd: bool) -> Variant:
    strategy = recipe.strategy
    correction = "correction_one_sum" if has_only_sgd else "correction"
    leaves_out_sites = 0 < recipe.cohort.size < strategy.population
    if strategy.has_own_server:
        cause = "with a script and a server optimizer"
        remedy = "remove strategy.server, server_lr and server_options"
    elif leaves_out_sites:
        cause = "with a script and only some sites in each round"
        remedy = "remove cohort.size"
    else:
        return correction

    if recipe.secure.on:
        raise OperatorError(
            f"SCAFFOLD needs two sums {cause}, and their difference could reveal a site's update: {remedy}, or set "
            'strategy.name = "auto"',
            key="strategy.name",
        )
    return ""
