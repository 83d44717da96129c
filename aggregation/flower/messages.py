"""The conversion of a round to Flower's records and back. This module imports flwr."""

from collections.abc import Callable, Mapping, Sequence
from io import BytesIO
from typing import Any

import numpy as np
from flwr.app import DEFAULT_TTL, Array, ArrayRecord, ConfigRecord, Message, MessageType, Metadata, MetricRecord
from flwr.app import RecordDict as Records
from flwr.serverapp.strategy import Strategy

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import BadUpdate, MurmurError
from murmur.protocol.flower_messages import WEIGHT_KEY
from murmur.protocol.system.flower import HUB, quiet

from .replies import Reply

Values = np.ndarray[Any, Any]


class LazyArray(Array):
    """An array that is read whenever a strategy uses it, so that not all clients' arrays are in memory at once."""

    def __init__(self, like: Values, read: Callable[[], Values]) -> None:
        self.dtype = str(like.dtype)
        self.shape = tuple(like.shape)
        self.stype = "numpy.ndarray"
        self._read = read

    def numpy(self) -> Values:
        return self._read()

    @property
    def data(self) -> bytes:  # pyright: ignore[reportIncompatibleVariableOverride]  # Flower's is a field; few read it
        buffer = BytesIO()
        np.save(buffer, self.numpy(), allow_pickle=False)
        return buffer.getvalue()


def run_strategy_round(
    strategy: Strategy, round: int, old: Mapping[str, Values], replies: Sequence[Reply]
) -> dict[str, Values]:
    """Run one round of a strategy and return the new model's arrays; raise BadUpdate if the strategy fails."""
    try:
        configure_training(strategy, round, old)
        return combine(strategy, round, old, replies)
    except MurmurError:
        raise
    except Exception as error:
        raise BadUpdate(f"the Flower strategy failed in round {round}: {type(error).__name__}: {error}") from error


def configure_training(strategy: Strategy, round: int, old: Mapping[str, Values]) -> dict[str, Any]:
    """Pass the round's model to the strategy, and return the configuration that it would send to clients.

    Its selection of clients is ignored: the recipe's cohort decides.
    """
    with quiet():
        grid: Any = _FakeGrid()
        arrays = _lazy_record(old, lambda name: old[name].copy())
        messages = list(strategy.configure_train(round, arrays, ConfigRecord(), grid))
    records = messages[0].content.config_records.values() if messages else ()
    return {key: value for record in records for key, value in record.items()}


def combine(strategy: Strategy, round: int, old: Mapping[str, Values], replies: Sequence[Reply]) -> dict[str, Values]:
    """Return the model that a strategy creates from the clients' replies; raise BadUpdate if it returns none."""
    measured = [{name for name, (_, count) in reply.metrics.items() if count} for reply in replies]
    common_metrics = set[str].intersection(*measured)  # Flower expects the same metrics in every reply
    with quiet():
        messages = [_reply_message(round, old, reply, common_metrics) for reply in replies]
        arrays, _ = strategy.aggregate_train(round, messages)
    if arrays is None:
        raise BadUpdate("the Flower strategy returned no model for the round")
    return {name: array.numpy() for name, array in arrays.items()}


def _reply_message(round: int, old: Mapping[str, Values], reply: Reply, metric_names: set[str]) -> Message:
    """Build the message that a Flower client would have sent after training.

    Flower expects trained weights, so each array is the old model plus the update, computed when it is read. The
    metrics are the means of those in `metric_names`, and the reply's weight as "num-examples".
    """

    def trained_weights(name: str) -> Values:
        return np.asarray(old[name] + reply.update(name), old[name].dtype)

    means = {name: total / count for name, (total, count) in reply.metrics.items() if name in metric_names}
    metrics = MetricRecord({**means, WEIGHT_KEY: reply.weight})
    metadata = Metadata(
        run_id=HUB,
        message_id=f"{round}.{reply.client}",
        src_node_id=int(sha256_hex(reply.client.encode())[:16], 16) >> 1,  # 63 bits that are stable between rounds
        dst_node_id=HUB,  # the server's node id
        reply_to_message_id="",
        group_id=str(round),
        created_at=0.0,
        ttl=DEFAULT_TTL,
        message_type=MessageType.TRAIN,
    )
    content = Records({"arrays": _lazy_record(old, trained_weights), "metrics": metrics})
    message_class: Any = Message
    return message_class(content, metadata=metadata)


def _lazy_record(old: Mapping[str, Values], read: Callable[[str], Values]) -> ArrayRecord:
    record = ArrayRecord()
    for name, array in old.items():
        record[name] = LazyArray(array, lambda name=name: read(name))
    return record


class _FakeGrid:
    """The part of Flower's Grid that strategies use. It reports more nodes each time, because they wait for enough."""

    count = 16

    def get_node_ids(self) -> Sequence[int]:
        self.count *= 2
        return range(HUB + 1, HUB + 1 + self.count)
