"""What a coordinator knows about the arguments that its sites have opened, from their polls."""

from collections.abc import Mapping, Sequence
from typing import Any

from ..arguments import ARGUMENTS, Argument, Value, is_same_value
from ..errors import OperatorError
from ..offers import OPEN
from ..optimizers import suggest_names
from ..reasons import Reason, Why
from ..system.commands import command_line
from ..usual_arguments import is_epochs
from ..views import ClientView
from .recipe import Recipe


def open_at_site(info: Mapping[str, Any], task: str, offer: str = "") -> dict[str, Argument]:
    """Return the arguments that a site has opened for a task, and for the offer with this hash, by name."""
    of_offer = [Argument(name=name) for name in info.get("offer_arguments", {}).get(offer, ())]
    of_task = map(Argument.model_validate, info.get("arguments", {}).get(task, ()))
    return {argument.name: argument for argument in (*of_offer, *of_task)}


def open_at_any(sites: Sequence[ClientView], task: str) -> dict[str, Argument]:
    """Return the arguments that any of the sites has opened. One has a default if it is the same at all of them."""
    by_site = [open_at_site(site.info, task) for site in sites]
    arguments: dict[str, Argument] = {}
    for name, argument in (item for opened in by_site for item in opened.items()):
        is_common = all(name in opened and is_same_value(opened[name].default, argument.default) for opened in by_site)
        arguments.setdefault(name, argument if is_common else argument.model_copy(update={"default": None}))
    return arguments


def common_defaults(sites: Sequence[ClientView], task: str) -> dict[str, Value]:
    """Return the values that open arguments have at all of the sites, if a run sets none."""
    arguments = open_at_any(sites, task).values()
    return {argument.name: argument.default for argument in arguments if argument.default is not None}


def why_closed(info: Mapping[str, Any], recipe: Recipe) -> Reason | None:
    """Return why a site can't take a run's arguments; None if it can."""
    opened = open_at_site(info, recipe.task, recipe.task_sha256)
    closed = [name for name in recipe.args if name not in opened]
    return why_not_open(recipe.task, closed) if closed else None


def why_not_open(task: str, names: Sequence[str]) -> Reason:
    return Why.ARGUMENT_CLOSED(name=", ".join(names), command=how_to_open(task, names))


def how_to_open(task: str, names: Sequence[str]) -> str:
    options = [word for name in names for word in ("--open", name)]
    return command_line("murmur", "client", "task", "args", task, *options)


def require_possible(recipe: Recipe, sites: Sequence[ClientView], of_offer: Mapping[str, Argument] | None) -> None:
    """Raise OperatorError if no site would take one of a run's arguments.

    Args:
        of_offer: What the run's offered code declares, if it has any. Sites open those when they accept it.
    """
    arguments = open_at_any(sites, recipe.task) | {**(of_offer or {})}
    codes = {site.info.get("code", {}).get(recipe.task) for site in sites} - {None, OPEN}
    for name, value in recipe.args.items():
        key = ARGUMENTS + name
        if name in arguments and (wanted := arguments[name].why_not(value)):
            raise OperatorError(f"{key} must be {wanted}, not {value}", key=key)
        if is_epochs(name) and not isinstance(value, str) and value <= 0:
            raise OperatorError(f"{key} must be at least 1, not {value}", key=key)
        if name not in arguments and (codes or of_offer):
            raise OperatorError(
                f"no site has opened the argument {name!r}{suggest_names(name, sorted(arguments))}. If the script has "
                f"it, ask the sites to run `{how_to_open(recipe.task, [name])}`",
                key=key,
            )
