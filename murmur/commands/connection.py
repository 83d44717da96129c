"""The connection to a coordinator, for all commands that act as its admin."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.output import exit_on_error
from murmur.protocol.system.commands import command_line

if TYPE_CHECKING:
    from murmur.client import Client

Data = Annotated[Path | None, typer.Option("--data", help="data folder of a coordinator on this machine")]


def connected(data: Path | None) -> Client:
    """Return a `Client` for the coordinator that --data or the environment selects."""
    from murmur.client import Client, find_access

    return Client(find_access(data))


@contextmanager
def naming_data_in_remedy(data: Path | None) -> Generator[None]:
    """Add --data to the command that an error of the coordinator suggests, if the user gave that option."""
    from murmur.protocol.errors import MurmurError

    try:
        yield
    except MurmurError as error:
        if not data or "advice" not in error.facts:
            raise
        command = f"{error.facts['command']} {command_line(data=data)}"
        raise type(error)(f"{error.facts['advice']}: `{command}`") from None


@contextmanager
def connect_for_runs(data: Path | None, *runs: str) -> Generator[Client]:
    """Connect for a command about these runs, and exit on errors. For an unknown id, suggest a completion."""
    from murmur.protocol.errors import NotFound

    with exit_on_error(), connected(data) as client:
        try:
            yield client
        except NotFound as error:
            similar_ids: list[str] = []
            for run_id in runs:
                similar_ids += [match.id for match in client.runs(search=run_id[:64], limit=500)]
            unknown_id = next((run_id for run_id in runs if run_id not in similar_ids), None)
            if unknown_id is None:
                raise  # all runs exist, so something else was not found

            suggestion = next((run_id for run_id in similar_ids if run_id.startswith(unknown_id)), None)
            list_command = command_line("murmur", "run", "list", data=data)
            hint = f"did you mean {suggestion}?" if suggestion else f"see `{list_command}`"
            raise NotFound(f"{error.detail}: {hint}") from None
