"""Flower's own FedAvg with nodes in this process: the expected result of a run with the same app.

`flwr.simulation.run_simulation` needs ray, which is not a dependency. This uses all of Flower but its transport:
`FedAvg.start` configures, samples and aggregates, and each message goes directly to the ClientApp.
"""

import copy
import threading
from collections.abc import Iterable, Mapping
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from murmur.protocol.system.flower import set_task_identity


class LocalGrid(Grid):
    """Nodes 2, 3, … with partition-id 0, 1, …, each with a Context for the whole run."""

    run: Any = SimpleNamespace(run_id=1)
    create_message: Any = None

    def __init__(self, app: ClientApp, nodes: int, run_config: Mapping[str, Any]) -> None:
        set_task_identity()
        self._app = app
        self._one_at_a_time = threading.Lock()  # a legacy server sends from threads
        self._replies: dict[str, Message] = {}
        self.evaluated: list[np.ndarray] = []  # the arrays of the latest message that asked for an evaluation
        self.contexts = {
            number + 2: Context(
                1, number + 2, {"partition-id": number, "num-partitions": nodes}, RecordDict(), dict(run_config)
            )
            for number in range(nodes)
        }

    def set_run(self, run: Any) -> None: ...

    def get_node_ids(self) -> Iterable[int]:
        return self.contexts

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        ids = []
        for message in sorted(messages, key=lambda message: message.metadata.dst_node_id):
            message_id = uuid4().hex
            vars(message.metadata)["_message_id"] = message_id  # as Flower's own grids do
            (self._replies[message_id],) = self.send_and_receive([message])
            ids.append(message_id)
        return ids

    def pull_messages(self, reply_to_message_ids: Iterable[str]) -> Iterable[Message]:
        return [self._replies.pop(message_id) for message_id in reply_to_message_ids]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        replies = []
        with self._one_at_a_time:
            for message in sorted(messages, key=lambda m: m.metadata.dst_node_id):
                if message.metadata.message_type == "evaluate":
                    (record,) = message.content.array_records.values()
                    self.evaluated = [array.numpy() for array in record.values()]
                own_copy = copy.deepcopy(message)  # as from the network
                replies.append(self._app(own_copy, self.contexts[message.metadata.dst_node_id]))
        return replies


def final_arrays(client: ClientApp, server: ServerApp, nodes: int, run_config: Mapping[str, Any]) -> list[np.ndarray]:
    """Run a whole app with either of Flower's APIs, and return the model that its last round evaluates."""
    grid = LocalGrid(client, nodes, run_config)
    server(grid, Context(1, 1, {}, RecordDict(), dict(run_config)))
    return grid.evaluated


def fedavg(
    app: ClientApp,
    initial: Mapping[str, torch.Tensor],
    *,
    nodes: int,
    rounds: int,
    train_config: Mapping[str, Any],
    run_config: Mapping[str, Any] = {},
) -> tuple[dict[str, torch.Tensor], dict[int, dict[str, float]], LocalGrid]:
    """The final model, the metrics of each version from 1 on, and the grid with the nodes' contexts."""
    grid = LocalGrid(app, nodes, run_config)
    result = FedAvg().start(
        grid=grid,
        initial_arrays=ArrayRecord({k: v.clone() for k, v in initial.items()}),
        train_config=ConfigRecord(dict(train_config)),
        num_rounds=rounds,
    )
    metrics = {n: dict(record) for n, record in result.evaluate_metrics_clientapp.items()}
    return dict(result.arrays.to_torch_state_dict()), metrics, grid
