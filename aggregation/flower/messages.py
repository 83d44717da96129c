"""Converts a round to Flower's records and back. Imports flwr."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from io import BytesIO
from typing import Any

import numpy as np
from flwr.app import DEFAULT_TTL, Array, ArrayRecord, ConfigRecord, Message, MessageType, Metadata, MetricRecord
from flwr.app import RecordDict as Records
from flwr.serverapp.strategy import Strategy

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadUpdate, MurmurError
from murmur.protocol.system.flower import HUB, quiet

from .replies import Reply

Values = np.ndarray[Any, Any]
WEIGHT = "num-examples"


class Lazy(Array):
    """An array that is read whenever a strategy uses it, so that not all clients' arrays are in memory at once."""

    def __init__(self, like: Values, read: Callable[[], Values]) -> None:
        self.dtype = str(like.dtype)
        self.shape = tuple(like.shape)
        self.stype = "numpy.ndarray"
        self._read = read

    def numpy(self) -> Values:
        return self._read()

    @property
    def data(self) -> bytes:  # pyright: ignore[reportIncompatibleVariableOverride]  # a field there, for few
        buffer = BytesIO()
        np.save(buffer, self.numpy(), allow_pickle=False)
        return buffer.getvalue()


def ask(rule: Strategy, round: int, old: Mapping[str, Values], replies: Sequence[Reply]) -> dict[str, Values]:
    """The arrays that a strategy returns for a model and its clients' replies; raises BadUpdate if it fails."""
    try:
        begin(rule, round, old)
        return combine(rule, round, old, replies)
    except MurmurError:
        raise
    except Exception as error:
        raise BadUpdate(f"the Flower strategy failed in round {round}: {type(error).__name__}: {error}") from error


def begin(strategy: Strategy, round: int, old: Mapping[str, Values]) -> dict[str, Any]:
    """Pass the round's model to the strategy; returns the configuration that it would send to clients.

    Its selection of clients is ignored: the recipe's cohort decides.
    """
    with quiet():
        grid: Any = _Nodes()
        arrays = _record(old, lambda name: old[name].copy())
        messages = list(strategy.configure_train(round, arrays, ConfigRecord(), grid))
    records = messages[0].content.config_records.values() if messages else ()
    return {key: value for record in records for key, value in record.items()}


def combine(strategy: Strategy, round: int, old: Mapping[str, Values], replies: Sequence[Reply]) -> dict[str, Values]:
    """The model that a strategy creates from the clients' replies; raises BadUpdate if it returns none."""
    told = set[str].intersection(*({name for name, (_, n) in r.metrics.items() if n} for r in replies))
    with quiet():
        arrays, _ = strategy.aggregate_train(round, [_message(round, old, reply, told) for reply in replies])
    if arrays is None:
        raise BadUpdate("the Flower strategy returned no model for the round")
    return {name: array.numpy() for name, array in arrays.items()}


def _message(round: int, old: Mapping[str, Values], reply: Reply, told: set[str]) -> Message:
    def read(name: str) -> Values:
        return np.asarray(old[name] + reply.update(name), old[name].dtype)

    means = {name: total / count for name, (total, count) in reply.metrics.items() if name in told}
    metrics = MetricRecord({**means, WEIGHT: reply.weight})
    metadata = Metadata(
        run_id=HUB,
        message_id=f"{round}.{reply.client}",
        src_node_id=int(sha256_hex(reply.client.encode())[:16], 16) >> 1,
        dst_node_id=HUB,
        reply_to_message_id="",
        group_id=str(round),
        created_at=0.0,
        ttl=DEFAULT_TTL,
        message_type=MessageType.TRAIN,
    )
    message: Any = Message
    return message(Records({"arrays": _record(old, read), "metrics": metrics}), metadata=metadata)


def _record(old: Mapping[str, Values], read: Callable[[str], Values]) -> ArrayRecord:
    record = ArrayRecord()
    for name, array in old.items():
        record[name] = Lazy(array, lambda name=name: read(name))
    return record


class _Nodes:
    """The part of Flower's Grid that strategies use. It reports more nodes each time, because they wait for enough."""

    count = 16

    def get_node_ids(self) -> Sequence[int]:
        self.count *= 2
        return range(HUB + 1, HUB + 1 + self.count)
