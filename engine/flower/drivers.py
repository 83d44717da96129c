"""Asks a strategy of either of Flower's two APIs what it would send and compute, without any client. Imports flwr."""

import random
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import cycle
from types import SimpleNamespace
from typing import Any, Protocol
from unittest.mock import patch

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.common import Code, EvaluateRes, FitRes, Parameters, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.serverapp import Grid

from murmur.protocol.flower_messages import WEIGHT_KEY
from murmur.protocol.system.flower import HUB

from .client_fn import as_list

NODES = 128
MAX_NODES = 1 << 16
QUESTIONS_PER_ROUND = 3  # a strategy that asks for the nodes more often is waiting for more of them
USUAL_METRICS = ("loss", "accuracy", "train_loss", "eval_loss", "eval_acc", "val_loss", "val_accuracy")

Model = dict[str, np.ndarray[Any, Any]]


@dataclass(frozen=True, kw_only=True)
class Sent:
    """The messages of one round.

    Attributes:
        kind: "train", "evaluate", "query", or a kind with an action, such as "query.count".
        nodes: The number of nodes that get one.
        arrays: The model in the first, if any.
        config: The settings in the first.
        keys: The names of its records, as arguments of `FlowerMessages`.
        oddity: What a run can't send, as a phrase; empty if all nodes get one model and the same settings.
        is_random: Whether the nodes are all that there are, or were drawn from all with `random.sample`.
        recipients: What an answer refers to: the messages, or a legacy strategy's clients.
    """

    kind: str
    nodes: int
    arrays: ArrayRecord | None
    config: Mapping[str, Any]
    keys: Mapping[str, str]
    oddity: str = ""
    is_random: bool = True
    recipients: Sequence[Any] = ()


@dataclass(frozen=True)
class Answer:
    """An invented reply: a model, its weight, and the value of any other metric that the strategy looks up."""

    model: Model
    weight: int
    any_metric: float


class Driver(Protocol):
    """A strategy, with the arguments that its ServerApp would call it with."""

    strategy: Any
    nodes: int  # that the strategy can choose from
    aggregating: str  # the name of its method that combines updates

    def configure(self, kind: str, round: int, model: Model | None = None) -> Sent | None:
        """Return what the strategy sends in a round for "train" or "evaluate", by default with the initial model."""
        ...

    def aggregate(self, round: int, sent: Sent, answers: Sequence[Answer]) -> Model | None:
        """Give the strategy answers to its messages for training, and return its next model, if any."""
        ...

    def aggregate_evaluation(self, round: int, sent: Sent, answers: Sequence[Answer]) -> None:
        """Give the strategy answers to its messages for evaluation."""
        ...


class StandInGrid(Grid):
    """A Grid whose nodes never answer. There are as many as a strategy waits for."""

    run: Any = SimpleNamespace(run_id=HUB)
    create_message: Any = None

    def __init__(self, nodes: int = NODES) -> None:
        self.nodes = nodes
        self._questions = 0

    def get_node_ids(self) -> Sequence[int]:
        self._questions += 1
        if self._questions > QUESTIONS_PER_ROUND:
            self.nodes = min(8 * self.nodes, MAX_NODES)
        return range(HUB + 1, HUB + 1 + self.nodes)

    def push_messages(self, messages: Any) -> list[str]:
        return []

    def pull_messages(self, reply_to_message_ids: Any = None, *, message_ids: Any = None) -> list[Any]:
        return []

    def send_and_receive(self, messages: Any, *, timeout: float | None = None) -> list[Any]:
        self.push_messages(messages)
        return []

    def set_run(self, run: Any) -> None: ...


def read_messages(messages: Sequence[Message]) -> Sent:
    """Describe a round's messages of the Message API. There must be at least one."""
    contents: list[Any] = [message.content for message in messages]
    content = contents[0]
    configs = [_merged(other.config_records.values()) for other in contents]
    records = {"arrays_key": content.array_records, "config_key": content.config_records}
    keys = {key: next(iter(named)) for key, named in records.items() if named}

    arrays = next(iter(content.array_records.values()), None)
    if "fitins.parameters" in content:  # for a client with a client_fn
        arrays = as_list(content["fitins.parameters"])
        keys = {}

    oddity = _oddity_of(configs)
    if len(content) > len(keys) > 0:
        oddity = f"more records than a model and its settings ({', '.join(content)})"
    elif not all(_are_equal(other.array_records, content.array_records) for other in contents):
        oddity = "different models to different clients"
    kind = messages[0].metadata.message_type
    return Sent(
        kind=kind, nodes=len(messages), arrays=arrays, config=configs[0], keys=keys, oddity=oddity, recipients=messages
    )


def same_arrays(first: ArrayRecord | None, second: ArrayRecord | None) -> bool:
    if first is second or first is None or second is None:
        return first is second
    return [(name, array.data) for name, array in first.items()] == [(name, a.data) for name, a in second.items()]


def _are_equal(first: Mapping[str, ArrayRecord], second: Mapping[str, ArrayRecord]) -> bool:
    return all(same_arrays(first.get(name), second.get(name)) for name in {*first, *second})


def _merged(configs: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {key: value for config in configs for key, value in config.items()}


def _oddity_of(configs: Sequence[Mapping[str, Any]]) -> str:
    keys = {key for config in configs for key in config}
    differing = sorted(key for key in keys if any(config.get(key) != configs[0].get(key) for config in configs))
    return f"different values of {', '.join(differing)} to different clients" if differing else ""


class _Draws:
    """Notes the results of `random.sample`, with which Flower draws nodes, if it draws from all of them."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._sample = random.sample
        self._results: list[set[str]] = []

    def watching(self) -> AbstractContextManager[Any]:
        return patch("random.sample", self._sample_and_note)

    def explain(self, node_ids: Iterable[Any]) -> bool:
        """Return whether these nodes are all that there are, or one of the draws."""
        chosen = {*map(str, node_ids)}
        return len(chosen) >= self._nodes or chosen in self._results

    def _sample_and_note(self, population: Sequence[Any], k: int) -> list[Any]:
        drawn = self._sample(population, k)
        if len(population) >= self._nodes:
            self._results.append({str(getattr(member, "cid", member)) for member in drawn})
        return drawn


class MessageDriver:
    """Drives a strategy of `flwr.serverapp.strategy`."""

    aggregating = "aggregate_train"

    def __init__(self, strategy: Any, arrays: Any, train_config: Any, evaluate_config: Any, nodes: int) -> None:
        self.strategy = strategy
        self.nodes = nodes
        self._arrays = arrays
        # As in Flower, a strategy may change these records, and gets them again in the next round.
        self._configs = {"train": train_config or ConfigRecord(), "evaluate": evaluate_config or ConfigRecord()}

    def configure(self, kind: str, round: int, model: Model | None = None) -> Sent | None:
        arrays = self._arrays if model is None else _as_record(model)
        configure = getattr(self.strategy, f"configure_{kind}")
        draws = _Draws(self.nodes)
        with draws.watching():
            messages = [*configure(round, arrays, self._configs[kind], StandInGrid(self.nodes))]
        if not messages:
            return None
        is_random = draws.explain(message.metadata.dst_node_id for message in messages)
        return replace(read_messages(messages), is_random=is_random)

    def aggregate(self, round: int, sent: Sent, answers: Sequence[Answer]) -> Model | None:
        replies = self._replies(sent, answers)
        for reply, answer in zip(replies, answers, strict=True):
            reply.content["arrays"] = _as_record(answer.model)
        arrays, _ = self.strategy.aggregate_train(round, replies)
        return None if arrays is None else {name: array.numpy() for name, array in arrays.items()}

    def aggregate_evaluation(self, round: int, sent: Sent, answers: Sequence[Answer]) -> None:
        self.strategy.aggregate_evaluate(round, self._replies(sent, answers))

    def _replies(self, sent: Sent, answers: Sequence[Answer]) -> list[Message]:
        """Return a reply with each answer's metrics. Flower's own code only sees those that it can list."""
        replies: list[Message] = []
        for message, answer in zip(cycle(sent.recipients), answers):
            listed = dict.fromkeys(USUAL_METRICS, answer.any_metric)
            metrics = _AnyMetricRecord({**listed, getattr(self.strategy, "weighted_by_key", WEIGHT_KEY): answer.weight})
            metrics.__dict__["any_metric"] = answer.any_metric
            replies.append(Message(RecordDict({"metrics": metrics}), reply_to=message))
        return replies


def _as_record(model: Model) -> ArrayRecord:
    return ArrayRecord({name: Array(array) for name, array in model.items()})


class _AnyMetricRecord(MetricRecord):
    """A record that has a value for every name, because the metrics of an app's clients are not known."""

    def __getitem__(self, item: str) -> Any:
        return super().__getitem__(item) if super().__contains__(item) else self.__dict__["any_metric"]

    def __contains__(self, key: object) -> bool:
        return True


class LegacyDriver:
    """Drives a strategy of `flwr.server.strategy`.

    Attributes:
        arrays: The strategy's initial model; None if it would ask a client for one.
    """

    aggregating = "aggregate_fit"
    nodes = NODES

    def __init__(self, strategy: Any) -> None:
        self.strategy = strategy
        parameters = strategy.initialize_parameters(_StandInClients())
        self.arrays = None if parameters is None else ArrayRecord(parameters_to_ndarrays(parameters))
        self._parameters = parameters or Parameters([], "numpy.ndarray")

    def configure(self, kind: str, round: int, model: Model | None = None) -> Sent | None:
        parameters = self._parameters if model is None else ndarrays_to_parameters([*model.values()])
        configure = self.strategy.configure_fit if kind == "train" else self.strategy.configure_evaluate
        draws = _Draws(self.nodes)
        with draws.watching():
            pairs = configure(round, parameters, _StandInClients())
        if not pairs:
            return None

        clients = [client for client, _ in pairs]
        configs = [dict(instruction.config) for _, instruction in pairs]
        oddity = _oddity_of(configs)
        if any(instruction.parameters.tensors != parameters.tensors for _, instruction in pairs):
            oddity = "another model than the round's"
        return Sent(
            kind=kind,
            nodes=len(pairs),
            arrays=self.arrays,
            config=configs[0],
            keys={},
            oddity=oddity,
            is_random=draws.explain(client.cid for client in clients),
            recipients=clients,
        )

    def aggregate(self, round: int, sent: Sent, answers: Sequence[Answer]) -> Model | None:
        results: list[tuple[Any, FitRes]] = []
        for client, answer in zip(cycle(sent.recipients), answers):
            parameters = ndarrays_to_parameters([*answer.model.values()])
            metrics = _AnyMetrics(answer.any_metric)
            results.append((client, FitRes(Status(Code.OK, ""), parameters, answer.weight, metrics)))

        parameters, _ = self.strategy.aggregate_fit(round, results, [])
        if parameters is None:
            return None
        return {str(number): array for number, array in enumerate(parameters_to_ndarrays(parameters))}

    def aggregate_evaluation(self, round: int, sent: Sent, answers: Sequence[Answer]) -> None:
        results: list[tuple[Any, EvaluateRes]] = []
        for client, answer in zip(cycle(sent.recipients), answers):
            metrics = _AnyMetrics(answer.any_metric)
            results.append((client, EvaluateRes(Status(Code.OK, ""), answer.any_metric, answer.weight, metrics)))
        self.strategy.aggregate_evaluate(round, results, [])


class _AnyMetrics(dict[str, Any]):
    """The legacy form of `_AnyMetricRecord`."""

    def __init__(self, value: float) -> None:
        super().__init__()
        self._value = value

    def __missing__(self, key: str) -> float:
        return self._value

    def __contains__(self, key: object) -> bool:
        return True

    def get(self, key: str, default: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self[key]


class _StandInClients:
    """The part of Flower's ClientManager that legacy strategies use."""

    def num_available(self) -> int:
        return NODES

    def wait_for(self, *_: Any, **__: Any) -> bool:
        return True

    def sample(self, num_clients: int, min_num_clients: int | None = None, criterion: Any = None) -> list[Any]:
        clients = [_StandInClient(str(number), number) for number in range(max(num_clients, NODES))]
        return clients[:num_clients] if criterion else random.sample(clients, num_clients)

    def all(self) -> dict[str, Any]:
        return {str(number): _StandInClient(str(number), number) for number in range(NODES)}


@dataclass(frozen=True)
class _StandInClient:
    cid: str
    node_id: int
