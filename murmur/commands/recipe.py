"""`murmur recipe …`: create a recipe with all settings, check one, or print its JSON schema."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.options import Json, parse_values
from murmur.output import FAILED, USAGE, err, exit_on_error, fail, out, plain, print_json

if TYPE_CHECKING:
    from pydantic import BaseModel

recipe = typer.Typer(
    help="Write and check recipes: the settings of a run as a TOML file.", no_args_is_help=True, suggest_commands=False
)

WIDTH = 112  # maximum length of a recipe's line, including the comment


@recipe.command("new")
def new_recipe(
    path: Annotated[Path, typer.Argument(help="file to write; - prints it")] = Path("recipe.toml"),
    task: Annotated[str, typer.Option(help="name of the task, as installed at the organizations")] = "my-task",
    name: Annotated[str, typer.Option(help="name of the runs \\[default: the task's]")] = "",
) -> None:
    """Write a recipe with every setting, its default and its meaning."""
    from murmur.protocol.recipe import parse_recipe

    with exit_on_error():
        parse_recipe({"name": name or task, "task": task})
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
    out.print(f"[bold]{plain(path)}[/] has every setting at its default; take the # away from what you change")


@recipe.command("check")
def check_recipe(
    path: Annotated[Path, typer.Argument(help="recipe.toml")] = Path("recipe.toml"),
    set_: Annotated[
        list[str] | None, typer.Option("--set", help="override a recipe setting, for example train.lr=0.1; repeatable")
    ] = None,
    json_: Json = False,
) -> None:
    """Find all mistakes in a recipe, with line numbers. Exit code 1 if there are any."""
    found = problems(path, parse_values(set_))
    if json_:
        print_json(
            {"ok": not found, "problems": [{"line": line, "key": key, "said": said} for line, key, said in found]}
        )
    elif not found:
        out.print(f"{plain(path)} can be run")
    for line, key, said in () if json_ else found:
        where = f"{path}:{line}" if line else str(path)
        err.print(f"[bold]{plain(where)}[/]  " + plain(f"{key}: {said}" if key else said), soft_wrap=True)
    if found:
        raise typer.Exit(FAILED)


@recipe.command("schema")
def schema_of_recipes() -> None:
    """Print the JSON schema of a recipe, for editors and other programs."""
    typer.echo(schema(), nl=False)


def schema() -> str:
    """The JSON schema of recipes, for docs/recipe.schema.json."""
    from murmur.protocol.recipe import Recipe

    head = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
    whole: dict[str, Any] = head | Recipe.model_json_schema() | {"title": "Murmur recipe"}
    whole["properties"]["model"] = whole["properties"]["task_options"] | {"title": "Model"}
    return json.dumps(whole, indent=2) + "\n"


def template(name: str, task: str) -> str:
    """A recipe's text: required settings, and every other one as a comment."""
    from murmur.protocol.recipe import Recipe
    from murmur.protocol.system import toml

    given = {"name": toml.value(name), "task": toml.value(task)}
    return "\n".join(_lines(Recipe, "", given)) + "\n"


def _lines(model: type[BaseModel], table: str, given: dict[str, str]) -> Iterator[str]:
    from pydantic import BaseModel

    from murmur.protocol.system import toml

    inner: list[tuple[str, type[BaseModel]]] = []
    for name, field in model.model_fields.items():
        kind = field.annotation
        said = field.description or ""
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            inner.append((f"{table}.{name}" if table else name, kind))
        elif name in given:
            yield from explained(f"{name} = {given[name]}", said)
        else:
            yield from explained(f"# {name} = {toml.value(field.get_default(call_default_factory=True))}", said)
    for name, kind in inner:
        meaning = (kind.__doc__ or "").strip().splitlines()
        yield from ("", *explained(f"[{name}]", meaning[0] if meaning else ""), *_lines(kind, name, {}))


def explained(line: str, meaning: str) -> Iterator[str]:
    """A line followed by its explanation, or preceded by it if that is long."""
    if len(line) + len(meaning) > WIDTH:
        yield f"# {meaning}"
    yield line if not meaning or len(line) + len(meaning) > WIDTH else f"{line:<32}  # {meaning}"


def problems(path: Path, changes: dict[str, Any]) -> list[tuple[int | None, str, str]]:
    """All errors in a recipe's file: the line if known, the key, and advice."""
    from pydantic import ValidationError

    from murmur.protocol.errors import OperatorError
    from murmur.protocol.mistakes import line_of, mistakes
    from murmur.protocol.recipe import Recipe, changed
    from murmur.protocol.system import toml

    try:
        text = toml.decode(path.read_bytes())
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        fail(f"cannot read {path}: {why}", USAGE)
    try:
        values = toml.parse(text)
    except ValueError as error:
        return [(None, "", f"Invalid TOML: {error}")]
    values.pop("tune", None)
    try:
        Recipe.model_validate(changed(values, {key.replace(".", "__"): value for key, value in changes.items()}))
    except ValidationError as error:
        return [(line_of(text, m.path), m.key, m.said) for m in mistakes(error, Recipe)]
    except OperatorError as error:
        return [(None, "", error.detail)]
    return []
