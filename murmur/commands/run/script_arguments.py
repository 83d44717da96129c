"""Divides the words after `--` into the arguments that a run carries to its sites, and those that stay here."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from murmur.commands.output import err, plain, print_warning
from murmur.engine.task.script_arguments import declarations_of, own_words, with_argument
from murmur.protocol.arguments import is_value, value_of
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.site_arguments import common_defaults, how_to_open, open_at_any
from murmur.protocol.recipes.sites import sites_with_task
from murmur.protocol.system.commands import command_line
from murmur.protocol.task_references import names_script
from murmur.protocol.views import ClientView


class Divided(NamedTuple):
    """A run's recipe with its arguments, and the options with which its code is tried on this machine.

    Attributes:
        names_sample: Whether any of the user's options stay here, and so may name data.
    """

    recipe: Recipe
    options: dict[str, Any]
    names_sample: bool


def divide_arguments(
    code: str, options: Mapping[str, Any], recipe: Recipe, clients: Sequence[ClientView], *, is_offer: bool = False
) -> Divided:
    """Move the arguments that sites have opened into the recipe, and say which stay. --set wins over these.

    Sites open an offer's usual settings when they accept it, and the run asks them for its other numbers and choices.
    """
    if not names_script(code):
        return Divided(recipe, {**options}, bool(options))

    sites = sites_with_task(recipe, clients)
    declarations = declarations_of(code)
    open_names = {*open_at_any(sites, recipe.task)}
    if is_offer:
        open_names |= declarations.by_name.keys()

    words = own_words(options, declarations)
    carried = [
        option
        for option in declarations.options_in(words)
        if declarations.name_for(option.flag) in open_names
        and is_value(value_of(option.value))
        and not option.flag.startswith("~")
    ]
    carried_places = {place for option in carried for place in option.words}
    local_words = [word for place, word in enumerate(words) if place not in carried_places]
    args = {declarations.name_for(option.flag): value_of(option.value) for option in carried} | recipe.args

    local_values = declarations.written_in(local_words).items()
    closed = [name for name, value in local_values if name in declarations.by_name or not isinstance(value, str)]
    if closed:
        print_warning(
            f"the sites train with their own {', '.join(closed)}, because none has opened that to runs: ask them to "
            f"run `{how_to_open(recipe.task, closed)}`"
        )
    elif local_words:
        err.print(plain(f"Only the trial on this machine gets {command_line(*local_words)}."), soft_wrap=True)

    # The trial must find the model and the epochs that the sites will have.
    of_sites = common_defaults(sites, recipe.task)
    for name, value in of_sites.items():
        declared = declarations.by_name.get(name)
        if name not in args and (declared is None or declared.argument.default != value):
            local_words = with_argument(local_words, declarations.flag_for(name, words), value, declarations)

    names_sample = len(carried_places) < len(words)
    recipe = recipe.model_copy(update={"args": args}) if args else recipe
    return Divided(recipe, {"args": local_words} if local_words else {}, names_sample)
