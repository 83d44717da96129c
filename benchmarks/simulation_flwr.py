"""flwr's simulation on Ray with two actors. `benchmarks.simulation_peers` runs it in an environment with flwr.

The client follows flwr's tutorials: nn.Module, torch.optim.SGD, and data that stays in the actor's memory.
"""

# Runs in a separate environment, from the folder of the modules it imports.
# pyright: reportMissingImports=false, reportUntypedBaseClass=false

import json
import sys
from typing import Any, cast

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from safetensors.torch import load_file
from simulated_models import MODELS
from simulation_peer import Rounds, loaded

ASKED = json.loads(sys.argv[1])


def main() -> None:
    client = ClientApp()
    server = ServerApp()
    rounds = Rounds()
    final_weights = list[dict[str, Any]]()
    request = ASKED  # captured by the functions below, which are sent to the actors

    @client.train()
    def train(message: Message, context: Context) -> Message:
        received: Any = message.content
        k = cast(int, context.node_config["partition-id"])
        n = int(received["config"]["server-round"])
        model = MODELS[request["work"]]()
        model.load_state_dict(received["arrays"].to_torch_state_dict())
        data = loaded(f"{request['folder']}/data")
        optimizer = torch.optim.SGD(model.parameters(), lr=request["rate"])
        for batch in data["orders"][n - 1, k].split(request["batch"]):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(data["x"][k, batch]), data["y"][k, batch]).backward()
            optimizer.step()
        content: Any = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": 60})}
        return Message(content=RecordDict(content), reply_to=message)

    class Timed(FedAvg):
        def configure_train(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
            rounds.begin()
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            aggregate = super().aggregate_train(server_round, replies)
            rounds.end()
            return aggregate

    @server.main()
    def serve(grid: Grid, context: Context) -> None:
        strategy = Timed(fraction_train=request["cohort"] / request["clients"], fraction_evaluate=0.0)
        first = ArrayRecord(load_file(f"{request['folder']}/first"))
        result = strategy.start(grid=grid, initial_arrays=first, num_rounds=request["rounds"])
        final_weights.append(result.arrays.to_torch_state_dict())

    resources: Any = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}, "init_args": {"num_cpus": 2}}
    run_simulation(server, client, request["clients"], backend_config=resources)
    model = MODELS[request["work"]]()
    model.load_state_dict(final_weights[0])
    rounds.write(request, model, "flwr", "ray", "torch")


if __name__ == "__main__":
    main()
