"""`murmur recipe …`: create a recipe with all settings, check one, or print its JSON schema."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from murmur.commands.options import Json, parse_values
from murmur.commands.output import FAILED, USAGE, err, exit_on_error, fail, out, plain, print_json
from murmur.protocol.task_references import BUILT_IN

if TYPE_CHECKING:
    from pydantic import BaseModel

recipe = typer.Typer(
    help="Write and check recipes: the settings of a run as a TOML file.", no_args_is_help=True, suggest_commands=False
)

MAX_LINE_WIDTH = 112  # of a setting and its comment together; a longer comment gets its own line
# New recipes have these, because the defaults often give a poor model. Old recipes keep their results.
RECOMMENDED = {"fallback": {"optimizer": "Adam", "lr": 0.001, "precision": "auto"}}


class Problem(NamedTuple):
    """A mistake in a recipe's file. `line` is None and `key` is empty if they are unknown."""

    line: int | None
    key: str
    message: str


@recipe.command("new")
def new_recipe(
    path: Annotated[Path, typer.Argument(help="file to write; - prints it")] = Path("recipe.toml"),
    task: Annotated[str, typer.Option(help="name of the task, as installed at the organizations")] = "my-task",
    name: Annotated[str, typer.Option(help="name of the runs \\[default: the task's]")] = "",
) -> None:
    """Write a recipe with every setting, its default and its meaning."""
    from murmur.protocol.recipe import parse_recipe

    with exit_on_error():
        parse_recipe({"name": name or task, "task": task})  # only to validate the two names
    text = template(name or task, task)
    if str(path) == "-":
        return typer.echo(text, nl=False)

    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
    except FileExistsError:
        fail(f"{path} already exists: choose another name, or `-` to print the recipe")
    except OSError as error:
        fail(f"cannot write {path}: {error.strerror}")
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(text)

    if task in BUILT_IN:
        training = "trains with the task's defaults"
    else:
        training = "trains with the task's own optimizer or else with Adam"
    out.print(f"[bold]{plain(path)}[/] {training}, and lists every other setting: take the # away to change it")


@recipe.command("check")
def check_recipe(
    path: Annotated[Path, typer.Argument(help="recipe.toml")] = Path("recipe.toml"),
    set_: Annotated[
        list[str] | None, typer.Option("--set", help="override a recipe setting, for example train.lr=0.1; repeatable")
    ] = None,
    json_: Json = False,
) -> None:
    """Find all mistakes in a recipe, with line numbers. Exit code 1 if there are any."""
    problems = find_problems(path, parse_values(set_))
    if json_:
        entries = [{"line": line, "key": key, "said": message} for line, key, message in problems]
        print_json({"ok": not problems, "problems": entries})
    elif not problems:
        out.print(f"{plain(path)} can be run")
    else:
        for line, key, message in problems:
            location = f"{path}:{line}" if line else str(path)
            explanation = f"{key}: {message}" if key else message
            err.print(f"[bold]{plain(location)}[/]  {plain(explanation)}", soft_wrap=True)

    if problems:
        raise typer.Exit(FAILED)


@recipe.command("schema")
def schema_of_recipes() -> None:
    """Print the JSON schema of a recipe, for editors and other programs."""
    typer.echo(schema(), nl=False)


def schema() -> str:
    """Return the JSON schema of recipes, for docs/recipe.schema.json."""
    from murmur.protocol.recipe import Recipe

    dialect = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
    document: dict[str, Any] = dialect | Recipe.model_json_schema() | {"title": "Murmur recipe"}
    # [model] is another name for [task_options].
    document["properties"]["model"] = document["properties"]["task_options"] | {"title": "Model"}
    return json.dumps(document, indent=2) + "\n"


def template(name: str, task: str) -> str:
    """Return the text of a new recipe: its name and task, `RECOMMENDED`, and every other setting as a comment."""
    from murmur.protocol.recipe import Recipe
    from murmur.protocol.system import toml

    recommended = {} if task in BUILT_IN else RECOMMENDED  # built-in tasks have their own
    chosen = {
        key: toml.value(value)
        for key, value in {"name": name, "task": task, "strategy.name": "auto", **recommended}.items()
    }
    return "\n".join(_template_lines(Recipe, table="", chosen=chosen)) + "\n"


def _template_lines(model: type[BaseModel], table: str, chosen: dict[str, str]) -> Iterator[str]:
    """Yield the TOML lines of a model's settings with their explanations, followed by those of its subtables.

    Args:
        model: The recipe, or one of its sections.
        table: The dotted name of the model's table; empty for the recipe itself.
        chosen: Values as TOML, by dotted name. All other settings are commented out, with their default.
    """
    from pydantic import BaseModel

    from murmur.protocol.recipes.choices import SET_BY_MURMUR
    from murmur.protocol.system import toml

    subtables: list[tuple[str, type[BaseModel]]] = []
    for name, field in model.model_fields.items():
        field_type = field.annotation
        description = field.description or ""
        dotted_name = f"{table}.{name}" if table else name
        if isinstance(field_type, type) and issubclass(field_type, BaseModel):
            subtables.append((dotted_name, field_type))
        elif dotted_name in chosen:
            yield from with_comment(f"{name} = {chosen[dotted_name]}", description)
        elif dotted_name not in SET_BY_MURMUR:
            default = field.get_default(call_default_factory=True)
            yield from with_comment(f"# {name} = {toml.value(default)}", description)

    for dotted_name, section in subtables:
        docstring_lines = (section.__doc__ or "").strip().splitlines()
        summary = docstring_lines[0] if docstring_lines else ""
        yield ""
        yield from with_comment(f"[{dotted_name}]", summary)
        yield from _template_lines(section, dotted_name, chosen)


def with_comment(line: str, meaning: str) -> Iterator[str]:
    """Yield a line of TOML with its meaning as a comment: at its end, or above it if the two are too long."""
    if len(line) + len(meaning) > MAX_LINE_WIDTH:
        yield f"# {meaning}"
        yield line
    elif meaning:
        yield f"{line:<32}  # {meaning}"
    else:
        yield line


def find_problems(path: Path, changes: dict[str, Any]) -> list[Problem]:
    """Return all mistakes in a recipe's file, after applying `changes`, whose keys are dotted names such as train.lr.

    The command exits if the file can't be read.
    """
    from pydantic import ValidationError

    from murmur.protocol.errors import OperatorError
    from murmur.protocol.mistakes import line_of, mistakes
    from murmur.protocol.recipe import Recipe, apply_changes
    from murmur.protocol.recipes.choices import as_changes
    from murmur.protocol.system import toml

    try:
        text = toml.decode(path.read_bytes())
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        fail(f"cannot read {path}: {reason}", USAGE)

    try:
        values = toml.parse(text)
    except ValueError as error:
        return [Problem(None, "", f"Invalid TOML: {error}")]

    values.pop("tune", None)  # only `murmur tune` reads this table
    overrides = as_changes(changes)
    try:
        Recipe.model_validate(apply_changes(values, overrides))
    except ValidationError as error:
        return [
            Problem(line_of(text, mistake.path), mistake.key, mistake.message) for mistake in mistakes(error, Recipe)
        ]
    except OperatorError as error:
        return [Problem(None, "", error.detail)]
    return []
