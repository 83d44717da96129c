"""The parts of a Flower app other than its ClientApp: pyproject.toml and the ServerApp."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Train
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from .server_app import FirstMessage

log = logging.getLogger(__name__)


def read_project(app: str) -> tuple[str, str, dict[str, Any]]:
    """ClientApp, ServerApp and run config in an app's pyproject.toml; makes the folder's modules importable.

    app: its folder. A reference to a ClientApp has no ServerApp and no run config.
    """
    if ":" in app:
        return app, "", {}
    folder = Path(app).expanduser()
    try:
        values = toml.parse((folder / "pyproject.toml").read_bytes())
        about = values["tool"]["flwr"]["app"]
        client, server = about["components"]["clientapp"], about["components"].get("serverapp", "")
    except OSError as error:
        raise OperatorError(
            f"{str(folder)!r} is neither package.module:app nor an app's folder: {error.strerror}"
        ) from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise OperatorError(f"the pyproject.toml of {str(folder)!r} names no ClientApp: {error!r}") from None
    if (place := str(folder.resolve())) not in sys.path:
        sys.path.insert(0, place)  # permanently, because an app's functions may import more modules later
    return client, server, dict(toml.flat(about.get("config", {})))


class ServerAppProbe:
    """An app's ServerApp, run up to its first message when needed; shared by all nodes of an app."""

    def __init__(self, names: Sequence[str], run_config: Mapping[str, Any]) -> None:
        """names: the first of them that names a ServerApp is used."""
        self.names = names
        self._run_config = run_config
        self.warned = False
        self._message: FirstMessage | None = None
        self._config: Mapping[str, Any] | None = None

    def message(self) -> FirstMessage:
        """Raises OperatorError if there is none."""
        from flwr.serverapp import ServerApp

        from .imports import loaded
        from .server_app import FirstMessage, first_message
        from .settings import ROUNDS, for_app

        if self._message is None:
            named = (loaded(name) for name in self.names if name)
            server = next((found for found in named if isinstance(found, ServerApp)), None)
            values = {**for_app(Train(), 0.0, {}), ROUNDS: 1, **self._run_config}
            self._message = first_message(server, values) if server else FirstMessage()
        return self._message

    def config(self) -> Mapping[str, Any]:
        """The settings that it sends; empty if it does not run here, for example on a machine without its data."""
        if self._config is None:
            try:
                self._config = self.message().config
            except OperatorError as error:
                log.warning(f"the settings that the app's ServerApp sends are not known: {error.detail}")
                self._config = {}
        return self._config

    def sends_bytes(self) -> bool:
        """Whether its model is known to be one array of bytes, as XGBoost's is."""
        self.config()
        arrays = self._message.arrays if self._message else None
        return arrays is not None and [array.dtype for array in arrays.values()] == ["uint8"]
