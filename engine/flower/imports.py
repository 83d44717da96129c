"""Load Flower apps, including those that import names from their places in older flwr releases."""

import importlib
import importlib.util
import sys
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError

from ..task.task import find

if TYPE_CHECKING:
    from flwr.serverapp import ServerApp


def load_reference(reference: str) -> Any:
    """Import and return the object that a reference names. Raises OperatorError, also for names that flwr dropped."""
    _restore_moved_names()
    try:
        return find(reference)
    except OperatorError as error:
        cause = error.__cause__
        if not isinstance(cause, ImportError) or not (cause.name or "").startswith("flwr."):
            raise
        raise OperatorError(
            f"{reference!r} was written for another release of flwr: {cause}. Release {version('flwr')} is installed; "
            "its public names are in flwr.app, flwr.clientapp and flwr.serverapp"
        ) from error


def load_server_app(reference: str) -> ServerApp | None:
    """Return the ServerApp that a reference names, or None if it names something else.

    Its module runs again each time, because it may build the first model or the strategy as it is imported.
    """
    from flwr.serverapp import ServerApp

    module_name, _, name = reference.partition(":")
    was_imported = module_name != "__main__" and getattr(sys.modules.get(module_name), "__spec__", None) is not None
    server = load_reference(reference)
    if not isinstance(server, ServerApp):
        return None
    if not was_imported:
        return server

    spec: Any = sys.modules[module_name].__spec__
    fresh_module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(fresh_module)
    return getattr(fresh_module, name, server)


def _restore_moved_names() -> None:
    """Provide names at the old places from which Flower's own examples still import them."""
    import flwr.app
    import flwr.clientapp.typing
    import flwr.common.typing

    legacy_typing: Any = flwr.common.typing
    if not hasattr(legacy_typing, "UserConfig"):
        legacy_typing.UserConfig = flwr.app.UserConfig

    try:
        importlib.import_module("flwr.client.typing")
    except ImportError:
        sys.modules["flwr.client.typing"] = flwr.clientapp.typing
