"""The call of `murmur simulate` that a run stores, to continue with its arguments and to recognize its command."""

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.short_form import short_json

from .central_test import CentralTest
from .worlds.settings import World

if TYPE_CHECKING:
    from murmur.coordinator.store.simulations import SimulationState

_RESUMED_ARGUMENTS = ("clients", "options", "backend", "workers", "ray", "world", "test", "init", "baselines")


def stored_arguments(
    *,
    options: Mapping[str, Any],
    backend: str,
    workers: int,
    ray: str,
    world: World | None,
    test: Mapping[str, Any] | None,
    init: Path | None,
    baselines: bool,
) -> dict[str, Any]:
    """Return these arguments of `simulate` as JSON. `test` has those of a `CentralTest`.

    Newer ones are left out unless they are set, so that the calls of earlier releases are still recognized.
    """
    arguments: dict[str, Any] = {"options": options, "backend": backend, "workers": workers, "ray": ray}
    arguments["world"] = world.model_dump(mode="json", exclude_defaults=True) if world else None
    if test:
        arguments["test"] = {name: value for name, value in test.items() if value is not None}
        arguments["test"]["task"] = _absolute_target(test["task"])
    if init:
        arguments["init"] = str(init.resolve())
    if baselines:
        arguments["baselines"] = True
    return arguments


def loaded_arguments(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored arguments as `simulate` takes them."""
    test = stored.get("test")
    return {**stored, "test": CentralTest(**test) if test else None}


def make_call(target: str, recipe: Recipe | None, arguments: Mapping[str, Any]) -> dict[str, Any]:
    digest = sha256(short_json(recipe).encode()).hexdigest() if recipe else ""
    return {"target": _absolute_target(target), "recipe": digest, **arguments}


def restore_call(stored_run: SimulationState, target: str) -> tuple[str, Recipe, dict[str, Any]]:
    """Return the target, the recipe and the arguments with which a stored run continues.

    `target` replaces the stored one, unless it is empty. A run that was started from Python has no stored call.
    """
    call = stored_run.description.get("call")
    if not call and not target:
        raise OperatorError("this run was started from Python: continue with simulate(..., store=..., resume=...)")
    call = call or {}
    arguments = {name: call[name] for name in _RESUMED_ARGUMENTS if name in call}
    return target or call["target"], stored_run.recipe, arguments


def _absolute_target(target: str) -> str:
    """Make the path in a folder or file.py:name absolute, so that the target is valid in any current folder."""
    if target and Path(target).exists():
        return str(Path(target).resolve())

    file, _, name = target.rpartition(":")
    if file and Path(file).exists():
        return f"{Path(file).resolve()}:{name}"
    return target
