"""Finds the model version that a name such as `heart@production` or `RUN@7` means."""

import re
from pathlib import Path
from typing import Protocol

from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.result_names import choose_run
from murmur.protocol.system.commands import command_line
from murmur.protocol.views import RunView, VersionView
from murmur.protocol.views.registry import AliasView
from murmur.web.run.wait_log import Runs, watch_aloud


class Registry(Runs, Protocol):
    """The lists of a `Client` in which a name is looked up."""

    data_folder: Path | None

    def runs(self, *, name: str) -> list[RunView]: ...

    def versions(
        self, run: str | None = None, *, n: int | None = None, sha256: str | None = None
    ) -> list[VersionView]: ...

    def aliases(self, model: str) -> list[AliasView]: ...


def find_version(registry: Registry, wanted: str) -> VersionView:
    """Return a version with its contributors. `Client.version` describes the names and the errors."""
    name, _, suffix = wanted.partition("@")
    number = suffix  # empty for the newest version
    if suffix and not suffix.isdecimal():
        alias = next((alias for alias in registry.aliases(name) if alias.alias == suffix), None)
        if alias is None:
            history_command = command_line("murmur", "model", "history", name, data=registry.data_folder)
            raise NotFound(f"{name!r} has no alias {suffix!r}: see `{history_command}`")
        name = alias.version.run
        number = str(alias.version.n)

    # Try the name as a run's id, then as a model's name. Versions are listed newest first.
    run_versions = registry.versions(name)
    if not run_versions and number in ("", "0") and _has_waited_for_first_model(registry, name):
        run_versions = registry.versions(name)
    run_versions = run_versions or _versions_of_model(registry, name, number)
    if run_versions and not number:
        run = registry.run(run_versions[0].run, rounds=1).run
        number = str(run.result_version) if run.ends_with else ""
    for version in run_versions:
        if not number or str(version.n) == number:
            return version

    if not run_versions and re.fullmatch("[0-9a-f]{8,64}", wanted):
        for version in registry.versions(sha256=wanted):
            if version.sha256.startswith(wanted):
                # Only a query by run lists the participants.
                with_participants = registry.versions(version.run, n=version.n)
                return next(candidate for candidate in with_participants if candidate.n == version.n)
    list_command = command_line("murmur", "model", "list", data=registry.data_folder)
    raise NotFound(f"there is no version {wanted!r}: see `{list_command}`")


def _has_waited_for_first_model(registry: Registry, run_id: str) -> bool:
    """If this is the id of a run that is being prepared, wait until it has its version 0, or has ended."""
    if not re.fullmatch(r"[\w.-]+-[0-9a-f]{8}", run_id):
        return False
    try:
        if registry.run(run_id, rounds=0).run.state != "running":
            return False
    except NotFound:
        return False
    return any(event.kind == "model" for event in watch_aloud(registry, run_id))


def _versions_of_model(registry: Registry, name: str, number: str) -> list[VersionView]:
    """Choose one of the runs with this name, and return its versions; an empty list if no run fits.

    Args:
        name: The model's name, which several runs can share.
        number: The number of a version that the run must have reached. If it is empty, the newest run that has
            trained or finished is chosen, or else the newest one that has not ended.

    Raises:
        OperatorError: Several runs have reached `number`; or, without one, all runs ended before they trained.
    """
    runs = [run for run in registry.runs(name=name) if run.name == name and run.has_model]  # newest first

    if number:
        run_ids = [run.id for run in runs if int(number) <= run.version]
        if len(run_ids) > 1:
            choices = ", ".join(f"{run_id}@{number}" for run_id in run_ids)
            raise OperatorError(f"several runs have the name {name!r}: choose one of {choices}")
    else:
        trained_runs = [run for run in runs if run.version > 0 or run.state == "finished"]
        run_ids = [choose_run(name, trained_runs).id] if trained_runs else []
        if not run_ids:  # the model's first run may have only just started
            run_ids = [run.id for run in runs if not run.over]
        if runs and not run_ids:
            raise OperatorError(
                f"no run of {name!r} has trained a model: for the untrained first one, use {runs[0].id}@0"
            )

    return registry.versions(run_ids[0]) if run_ids else []
