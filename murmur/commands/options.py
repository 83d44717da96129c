"""Options that several commands share."""

from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

import click
import typer
from typer.core import TyperCommand

from murmur.commands.output import USAGE, fail
from murmur.protocol.system import toml
from murmur.protocol.task_references import BUILT_IN, names_code, names_script

Json = Annotated[bool, typer.Option("--json", help="print JSON instead of a table")]
Option = Annotated[list[str] | None, typer.Option("--option", "-o", help="task option as key=value, repeatable")]
Set = Annotated[
    list[str] | None, typer.Option("--set", help="override a recipe setting, for example train.lr=0.1; repeatable")
]

# The options of the commands that start runs.
CODE_HELP = "train.py, task.py:Class, module:Class, a built-in task, or flower:APP"
RecipeFile = Annotated[Path | None, typer.Option("--recipe", help="recipe.toml \\[default: the code's own settings]")]
Sites = Annotated[
    int | None,
    typer.Option("--sites", "--clients", min=1, help="number of simulated clients \\[default: the code's own, or 10]"),
]
PartitionName = Annotated[
    str,
    typer.Option(
        "--partition", help="how a script's data is divided: iid, dirichlet:0.5, shards:2, quantity:1 or feature"
    ),
]
Rounds = Annotated[int | None, typer.Option("--rounds", min=0, help="number of rounds, like --set rounds=N")]
StrategyName = Annotated[
    str,
    typer.Option(
        "--strategy",
        help="auto, fedavg, fedprox, scaffold or another algorithm \\[default: from the recipe, or auto]",
    ),
]
Plain = Annotated[bool, typer.Option("--plain", help="without masks, like --set secure.on=false")]
Init = Annotated[
    Path | None,
    typer.Option("--init", help="first weights: a safetensors file, or on a coordinator a version such as heart@3"),
]
OfferedCode = Annotated[
    str, typer.Option("--offer", help="ask the sites to accept and run this code: train.py or file.py:Class")
]
Require = Annotated[
    list[str] | None, typer.Option("--require", help="package that offered code needs, such as monai>=1.4, repeatable")
]
Include = Annotated[
    list[Path] | None,
    typer.Option("--include", help="text file, or folder of code or settings, to add to the offer, repeatable"),
]
LeastSites = Annotated[
    int | None, typer.Option("--sites", "--clients", min=1, help="minimum number of sites in each round")
]
SecureMode = Annotated[
    str | None,
    typer.Option(
        "--secure",
        metavar="[real|ideal|off]",
        help="real: mask the updates. ideal: the same result, faster. off: no masks. --secure alone means real "
        "\\[default: from the recipe, or off]",
    ),
]
Each = Annotated[
    list[str] | None,
    typer.Option(
        "--each",
        help="a site's own file or folder, or a quoted pattern; repeatable. It replaces {} in the arguments and "
        "options. Without {}, a script runs in that folder",
    ),
]
ScriptArguments = Annotated[list[str] | None, typer.Argument(metavar="[-- ARGUMENTS]", help="a script's own arguments")]

SECURE = ("real", "ideal", "off")  # the values of --secure


def parse_pairs(pairs: list[str] | None) -> dict[str, str]:
    """Split each `key=value` of a repeated option, and exit with a usage error if one has no equals sign."""
    texts: dict[str, str] = {}
    for pair in pairs or ():
        key, equals, text = pair.partition("=")
        if not equals:
            fail(f"{pair!r} is not key=value", USAGE)
        texts[key] = text
    return texts


def parse_values(pairs: list[str] | None) -> dict[str, Any]:
    """Split each `key=value`, and parse the value as TOML. A value that is not valid TOML stays text."""
    return {key: _parse_value(text) for key, text in parse_pairs(pairs).items()}


def format_pair(key: str, value: Any) -> str:
    """Return the `key=value` from which `parse_values` reads this value."""
    stays_text = isinstance(value, str) and _parse_value(value) == value
    return f"{key}={value if stays_text else toml.value(value)}"


def parse_settings(
    pairs: list[str] | None, *, rounds: int | None = None, strategy: str = "", plain: bool = False
) -> dict[str, Any]:
    """Return the user's choices by dotted key: those of --set, and those of --rounds, --strategy and --plain."""
    settings = parse_values(pairs)
    if rounds is not None:
        settings["rounds"] = rounds
    if strategy:
        settings["strategy.name"] = strategy
    if plain:
        settings["secure.on"] = False
    return settings


def parse_changes(
    pairs: list[str] | None, *, rounds: int | None = None, strategy: str = "", plain: bool = False
) -> dict[str, Any]:
    """Return the result of `parse_settings` as keyword arguments of `load_recipe`, such as `train__lr=0.1`."""
    from murmur.protocol.recipes.choices import as_changes

    return as_changes(parse_settings(pairs, rounds=rounds, strategy=strategy, plain=plain))


def parse_secure(secure: str | None, *, plain: bool) -> str | None:
    """Return the masks of a simulation from --secure and --plain; None if the recipe decides."""
    if secure not in (None, *SECURE):
        raise typer.BadParameter("real, ideal or off", param_hint="--secure")
    return "off" if plain else secure


def recipe_and_code(target: str, recipe: Path | None) -> tuple[Path | None, str]:
    """Return the recipe's file and the code, for a command whose argument may be either."""
    is_code = names_script(target) or ((names_code(target) or target in BUILT_IN) and not Path(target).is_file())
    if not target or (is_code and not Path(target, "recipe.toml").is_file()):
        return recipe, target
    if recipe:
        fail(f"with --recipe, name the code instead of {target}: {CODE_HELP}", USAGE)
    return Path(target), ""


def target_and_arguments(target: str, arguments: list[str] | None) -> tuple[str, list[str] | None]:
    """Return both as the user meant them. Without a target, the parser takes the first word after `--` for it."""
    from murmur.protocol.arguments import is_override

    if target.startswith("-") or (is_override(target) and not Path(target).exists()):
        return "", [target, *(arguments or ())]
    return target, arguments


def check_offer(offer: str, code: str, require: list[str] | None, include: list[Path] | None) -> None:
    """End the command if the options for offered code don't fit together."""
    if code and offer not in ("", code):
        fail(f"name the code once: {code} or {offer}", USAGE)
    if require and not offer:
        fail("--require needs --offer", USAGE)
    if include and not offer:
        fail("--include needs --offer", USAGE)


def with_least_sites(chosen: dict[str, Any], sites: int | None) -> dict[str, Any]:
    """Return a real run's settings with the minimum that --sites means."""
    if not sites:
        return chosen
    minimum = chosen.get("cohort.size") or sites
    return {"cohort.min": minimum} | chosen


class SecureCommand(TyperCommand):
    """A command where `--secure` without a value means `--secure real`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        own_words, script_words = _split_at_dashes(args)
        expanded: list[str] = []
        for word, next_word in pairwise([*own_words, ""]):
            expanded.append(word)
            if word == "--secure" and next_word not in SECURE:
                expanded.append("real")
        return super().parse_args(ctx, [*expanded, *script_words])


class CompareCommand(SecureCommand):
    """A command that has any number of arguments itself. Those of a script, after `--`, become its option `args`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        own_words, script_words = _split_at_dashes(args)
        if script_words and any(map(names_script, own_words)):
            args = [*own_words, "--option", format_pair("args", script_words[1:])]
        return super().parse_args(ctx, args)


def _split_at_dashes(words: list[str]) -> tuple[list[str], list[str]]:
    """Return the words before `--`, and the others."""
    end = words.index("--") if "--" in words else len(words)
    return words[:end], words[end:]


def _parse_value(text: str) -> Any:
    try:
        return toml.parse(f"v = {text}")["v"]
    except ValueError:
        return text


def with_script_arguments(options: dict[str, Any], target: str, arguments: list[str] | None) -> dict[str, Any]:
    """Return a task's options with the words after `--`, which only a script can have."""
    if not arguments:
        return options
    if not names_script(target) and not target.endswith(".ipynb"):  # loading a notebook says how to convert it
        raise typer.BadParameter(
            f"{target or 'this'} is not a script: give a task its options with -o", param_hint=arguments[0]
        )
    return options | {"args": arguments}
