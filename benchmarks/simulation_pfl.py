"""pfl-research in one process with one thread. `benchmarks.simulation_peers` runs it in an environment with pfl."""

# Runs in a separate environment, from the folder of the modules it imports.
# pyright: reportMissingImports=false, reportUntypedBaseClass=false

import asyncio
import json
import sys
from typing import Any

import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByUser
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from safetensors.torch import load_file
from simulated_models import MODELS
from simulation_peer import Rounds


def main(request: dict[str, Any]) -> None:
    torch.set_num_threads(1)
    data = load_file(f"{request['folder']}/data")
    rounds = Rounds()
    module: Any = MODELS[request["work"]]()
    module.load_state_dict(load_file(f"{request['folder']}/first"))
    # pfl requires a loss and metrics of a module; the metrics are not used here
    module.loss = lambda x, y: torch.nn.functional.cross_entropy(module(x), y)
    module.metrics = lambda x, y: {}
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0))
    draw = np.random.RandomState(0)

    def user(k: int) -> Dataset:
        order = data["orders"][len(rounds.seconds), k]
        return Dataset([data["x"][k, order], data["y"][k, order]], user_id=str(k))

    class Timed(TrainingProcessCallback):
        def on_train_begin(self, *, model: Any) -> Metrics:
            rounds.begin()
            return Metrics()

        def after_central_iteration(self, *args: Any, **kwargs: Any) -> tuple[bool, Metrics]:
            rounds.end()
            rounds.begin()
            return False, Metrics()

    users = FederatedDataset(user, lambda: int(draw.randint(request["clients"])))
    params = NNAlgorithmParams(
        central_num_iterations=request["rounds"],
        evaluation_frequency=request["rounds"] + 1,  # only the first round, which does not count
        train_cohort_size=request["cohort"],
        val_cohort_size=0,
    )
    train = NNTrainHyperParams(
        local_num_epochs=1, local_learning_rate=request["rate"], local_batch_size=request["batch"]
    )
    asyncio.set_event_loop(asyncio.new_event_loop())  # pfl expects one
    FederatedAveraging().run(
        params,
        SimulatedBackend(users, users, postprocessors=[WeightByUser()]),
        model,
        train,
        callbacks=[Timed()],
        send_metrics_to_platform=False,
    )
    rounds.write(request, module, "pfl", "torch")


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
