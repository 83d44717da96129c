"""The workload as a Flower app. Only messages that train import torch."""

# pyright: basic, reportArgumentType=false, reportMissingImports=false

import os
import time
from importlib import import_module
from pathlib import Path

import numpy as np
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp

FOLDER = Path(os.environ["BENCH_FOLDER"])
MASKED = os.environ["BENCH_MASKED"] == "1"
WORKLOAD = os.environ.get("BENCH_WORKLOAD", "work")  # a module in this folder
SAVES_ALL = WORKLOAD != "work"  # whose large versions would take too long to write
CLIENTS = int(os.environ["BENCH_CLIENTS"])
ROUNDS = int(os.environ["BENCH_ROUNDS"])


class Site(NumPyClient):
    def __init__(self, site):
        self.site = site

    def fit(self, parameters, config):
        work = import_module(f".{WORKLOAD}", __package__)
        return work.trained(parameters, self.site, config["round"]), work.examples(self.site), {}


client = ClientApp(lambda context: Site(context.node_config["site"]).to_client(), mods=[secaggplus_mod] * MASKED)
server = ServerApp()


def mark(round, arrays, config):
    ended_at = time.time()
    if SAVES_ALL or round == ROUNDS:
        np.savez(FOLDER / f"version{round}.npz", *arrays)
    if round:
        with (FOLDER / "marks").open("a") as file:
            print(ended_at, file=file)


@server.main()
def main(grid, context):
    first = ndarrays_to_parameters(list(np.load(FOLDER / "first.npz").values()))
    all_clients = {"min_fit_clients": CLIENTS, "min_available_clients": CLIENTS}
    strategy = FedAvg(
        **all_clients,
        fraction_evaluate=0.0,
        initial_parameters=first,
        evaluate_fn=mark,
        on_fit_config_fn=lambda round: {"round": round},
    )
    fit = SecAggPlusWorkflow(CLIENTS, CLIENTS - 1, max_weight=64.0) if MASKED else None
    DefaultWorkflow(fit)(grid, LegacyContext(context, ServerConfig(num_rounds=ROUNDS), strategy))
