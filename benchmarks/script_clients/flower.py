"""The same loop in Flower's simulation: python flower.py DATA NETWORK ROUNDS CLIENTS COHORT

Each core has an actor, which loads the data once. The server measures each version. It writes `rounds.json`.
"""

# pyright: basic, reportMissingImports=false

import json
import os
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import work
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch.utils.data import DataLoader, Subset


def main(data: str, network: str, rounds: int, clients: int, cohort: int) -> None:
    client = ClientApp()
    server = ServerApp()
    measured_at: list[float] = []

    @client.train()
    def train(message: Message, context: Context) -> Message:
        received: Any = message.content
        whole = work.images(data, "train")
        share = Subset(whole, range(int(context.node_config["partition-id"]), len(whole), clients))
        model = work.network(network)
        model.load_state_dict(received["arrays"].to_torch_state_dict())
        loader = DataLoader(share, work.BATCH_SIZE, shuffle=True)
        work.train_epoch(model, loader, torch.optim.SGD(model.parameters(), work.RATE))
        reply: Any = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(share)})}
        return Message(content=RecordDict(reply), reply_to=message)

    def measure(_round: int, arrays: ArrayRecord) -> MetricRecord:
        model = work.network(network)
        model.load_state_dict(arrays.to_torch_state_dict())
        accuracy = work.accuracy(model, data)
        measured_at.append(time.monotonic())
        return MetricRecord({"accuracy": accuracy})

    @server.main()
    def serve(grid: Grid, _: Context) -> None:
        strategy = FedAvg(fraction_train=cohort / clients, fraction_evaluate=0.0, min_available_nodes=clients)
        strategy.start(grid, ArrayRecord(work.network(network).state_dict()), rounds, evaluate_fn=measure)

    cores = os.process_cpu_count()
    resources: Any = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}, "init_args": {"num_cpus": cores}}
    run_simulation(server, client, clients, backend_config=resources)
    Path("rounds.json").write_text(json.dumps([end - start for start, end in pairwise(measured_at)]))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))
