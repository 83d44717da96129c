"""Runs a ServerApp up to its first message. Imports flwr."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, NoReturn

from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.serverapp import Grid, ServerApp

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.flower import HUB, quiet, set_task_identity

from .client_fn import as_list

MOST_NODES = 1 << 14


@dataclass(frozen=True, kw_only=True)
class FirstMessage:
    """kind: "train", "query", or one with an action, such as "query.count".

    arrays: None if there are none. alone: it goes to only one node.
    """

    kind: str = "train"
    arrays: ArrayRecord | None = None
    config: Mapping[str, Any] = field(default_factory=dict[str, Any])
    alone: bool = False


class _Sent(BaseException):
    """Ends a ServerApp once it has sent a message. Not an Exception, because the app might catch it."""

    def __init__(self, messages: Sequence[Message]) -> None:
        super().__init__("this is no error")
        self.messages = messages


class _FirstRound(Grid):
    """Has as many nodes as a strategy waits for, and accepts one message."""

    run: Any = SimpleNamespace(run_id=HUB)
    create_message: Any = None
    nodes = 16
    over = False

    def get_node_ids(self) -> Sequence[int]:
        """Twice as many as when it was last asked: there are never too few for a strategy."""
        if self.over:
            _end_thread()
        self.nodes = min(2 * self.nodes, MOST_NODES)
        return range(HUB + 1, HUB + 1 + self.nodes)

    def push_messages(self, messages: Any) -> list[str]:
        if sent := [*messages]:
            self.over = True
            raise _Sent(sent)
        return []

    def pull_messages(self, message_ids: Any) -> list[Any]:
        return []

    def send_and_receive(self, messages: Any, *, timeout: float | None = None) -> list[Any]:
        self.push_messages(messages)
        return []

    def set_run(self, run: Any) -> None: ...


def _end_thread() -> NoReturn:
    """For servers of the older kind, which look for nodes in a thread until the run ends."""
    from flwr.supercore.run import RunNotRunningException

    raise RunNotRunningException


def first_message(server: ServerApp, run_config: Mapping[str, Any]) -> FirstMessage:
    """The ServerApp's message of its first round; raises OperatorError if it fails before that or sends nothing."""
    set_task_identity()
    context = Context(HUB, HUB, {}, RecordDict(), {**run_config})
    try:
        with quiet():
            if getattr(server, "_main", True) is None:
                return _of_components(server, context)
            server(_FirstRound(), context)
    except _Sent as sent:
        return replace(_read(sent.messages[0], context), alone=len(sent.messages) == 1)
    except Exception as error:
        raise OperatorError(
            f"the ServerApp failed before it sent a model: {type(error).__name__}: {error}. Add missing keys of its "
            "run_config with --option run_config={...}"
        ) from error
    raise OperatorError("the ServerApp ended without sending a model")


def _read(message: Message, context: Context) -> FirstMessage:
    content: Any = message.content
    config = dict[str, Any]()
    for record in content.config_records.values():
        config |= record
    config.pop("server-round", None)
    arrays = next(iter(content.array_records.values()), None)
    if any(name.startswith("fitins.") for name in content.array_records):
        arrays = as_list(content["fitins.parameters"])
    elif arrays is None and (kept := [*context.state.array_records.values()]):
        arrays, config = as_list(kept[0]), {}  # Flower's secure aggregation sends keys first
    return FirstMessage(kind=message.metadata.message_type, arrays=arrays, config=config)


class _Clients:
    """The part of a ClientManager that strategies of the older kind use."""

    def num_available(self) -> int:
        return 16

    def wait_for(self, *_: Any, **__: Any) -> bool:
        return True

    def sample(self, num_clients: int, *_: Any, **__: Any) -> list[Any]:
        return [SimpleNamespace(cid=str(n), node_id=n) for n in range(num_clients)]

    def all(self) -> dict[str, Any]:
        return {client.cid: client for client in self.sample(16)}


def _of_components(server: Any, context: Context) -> FirstMessage:
    """The initial message of a ServerApp with a server_fn. Arrays that it lacks come from the clients."""
    made = server._server_fn(context) if server._server_fn else None
    strategy: Any = made.strategy if made else server._strategy
    if strategy is None:
        return FirstMessage()
    clients = _Clients()
    parameters = strategy.initialize_parameters(clients)
    if parameters is None:
        return FirstMessage()
    config = dict[str, Any]()
    for asked in (strategy.configure_evaluate, strategy.configure_fit):
        for _, instructions in asked(1, parameters, clients)[:1]:
            config |= instructions.config
    from flwr.common import parameters_to_ndarrays

    return FirstMessage(arrays=ArrayRecord(parameters_to_ndarrays(parameters)), config=config)
