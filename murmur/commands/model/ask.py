"""`murmur model ask`: the answers of a language model before and after a run."""

from typing import Annotated

import typer

from murmur.commands.connection import Data
from murmur.commands.model.tuned import RecipeFile, TaskName, open_version
from murmur.commands.options import Json, Option, parse_values
from murmur.commands.output import exit_on_error, out, plain, print_json


def ask(
    version: Annotated[str, typer.Argument(help="NAME@ALIAS, RUN@N, NAME or RUN (latest), or a .safetensors file")],
    question: Annotated[str, typer.Argument(help="what to ask")],
    tokens: Annotated[int, typer.Option(min=1, help="most tokens of an answer")] = 200,
    task: TaskName = "",
    recipe: RecipeFile = None,
    option: Option = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Show the answers of the base and of the tuned model. Both run on this machine."""
    with exit_on_error(), open_version(version, task, parse_values(option), recipe, data) as tuned:
        answer_method, trained_model = tuned.hook("answer")
        answer_by_label: dict[str, str] = answer_method(trained_model, question, tokens)

    if json_:
        return print_json(answer_by_label)
    out.print("\n\n".join(f"[bold]{plain(label)}[/]\n{plain(text)}" for label, text in answer_by_label.items()))
