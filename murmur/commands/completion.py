"""Shell completion of run ids and model names, from the coordinator that the command would use."""

from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from murmur.client import Client
    from murmur.protocol.views import RunView

Completion = tuple[str, str]  # the text to insert, and its description
TIMEOUT_S = 1.0  # short, because the user is waiting for the completion


def run_ids(ctx: typer.Context, incomplete: str) -> list[Completion]:
    """Complete a run's id, newest first."""

    def list_candidates(client: Client) -> Iterable[Completion]:
        return ((run.id, f"{run.name}, {run.state}") for run in _search_runs(client, incomplete))

    return _complete(ctx, incomplete, list_candidates)


def model_names(ctx: typer.Context, incomplete: str) -> list[Completion]:
    """Complete a model's name, which is that of its recipe."""

    def list_candidates(client: Client) -> Iterable[Completion]:
        return ((run.name, "model") for run in _search_runs(client, incomplete))

    return _complete(ctx, incomplete, list_candidates)


def versions(ctx: typer.Context, incomplete: str) -> list[Completion]:
    """Complete a version's name: NAME@ALIAS, NAME or RUN@N."""

    def list_candidates(client: Client) -> Iterable[Completion]:
        newest_versions = client.versions(limit=500)
        for version in newest_versions:
            for alias in version.aliases:
                yield f"{version.run_name}@{alias}", f"{version.run}@{version.n}"
        for version in newest_versions:
            yield version.run_name, "latest version"
        for version in newest_versions:
            yield f"{version.run}@{version.n}", f"{version.run_name}, {version.contributors} clients"

    return _complete(ctx, incomplete, list_candidates)


def _search_runs(client: Client, incomplete: str) -> Iterable[RunView]:
    return client.runs(search=incomplete[:64], limit=500)


def _complete(
    ctx: typer.Context, incomplete: str, list_candidates: Callable[[Client], Iterable[Completion]]
) -> list[Completion]:
    """Return the candidates that start with `incomplete`, without duplicates; none if the coordinator can't be read."""
    from murmur.client import Client, find_access

    descriptions: dict[str, str] = {}
    try:
        with Client(find_access(ctx.params.get("data")), answer_s=TIMEOUT_S) as client:
            for name, description in list_candidates(client):
                descriptions.setdefault(name, description)  # keep the newest, which comes first
    except Exception:  # a traceback would disturb the user's command line
        return []
    return [(name, description) for name, description in descriptions.items() if name.startswith(incomplete)]
