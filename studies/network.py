"""A small neural network for a study: each site trains it with Murmur's engine, and the changes are averaged."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from safetensors.torch import load
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur import Server, Tensors
from murmur.engine.model.files import write_model
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train
from murmur.studies.bins import count_bins, missing_bin
from murmur.studies.risk_model import RiskModel, Rows, Shapes

# N = rows, K = columns, F = inputs of the network

WEIGHTS = "network/"  # prefix of the network's tensors in a version
BATCH = 32  # rows of a batch
MIN_BATCHES = 10  # at a site in one round
MOST_BATCHES = 200
SPREAD = 12**0.5  # gives evenly distributed ranks a variance of 1


class Network(RiskModel):
    """A network with one hidden layer, trained by FedAvg with a falling learning rate.

    Attributes:
        rounds: The number of rounds of FedAvg.
        hidden: The width of the hidden layer.
        rate: The learning rate in the first round.
        ridge: The weight decay times the number of rows.
    """

    kind = "network"
    rounds: int = 30
    hidden: int = 32
    rate: float = 0.2
    ridge: float = 10.0

    @property
    def steps(self) -> int:
        return self.rounds

    def initial(self, server: Server) -> Tensors:
        """Return random weights whose output starts at the base risk, and the numbers of rows and sites."""
        no_rows = torch.zeros(0, len(self.columns), dtype=torch.int64)
        input_count = self._inputs(server.model, no_rows).shape[1]
        torch.manual_seed(server.seed)
        weights = Tensors(_new_network(self.hidden, input_count).state_dict())
        weights["2.bias"].fill_(server.model["base"])  # of the output layer
        counts = Tensors(rows=torch.tensor(server.state["rows"]), sites=torch.tensor(len(server.asked)))
        return weights.prefixed(WEIGHTS) | counts

    def shapes(self, model: Tensors, step: int) -> Shapes:
        return {name: tuple(tensor.shape) for name, tensor in model.under(WEIGHTS).items()}

    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """Train on a site's rows, and return the change of its weights times the site's share of all rows."""
        if not len(rows.outcomes):
            return model.under(WEIGHTS) * 0

        # All sites take the same number of steps. With epochs, a large site would count twice: by steps and by share.
        mean_batches = model["rows"] / model["sites"] / BATCH
        all_rows = int(model["rows"])
        train = Train(
            steps=int(mean_batches.clamp(MIN_BATCHES, MOST_BATCHES)),
            batch_size=BATCH,
            lr=self.rate * (1 - step / self.rounds),
            optimizer_options={"weight_decay": self.ridge / all_rows},
        )

        dataset = TensorDataset(self._inputs(model, rows.bins), rows.outcomes.float()[:, None])
        change = _Task(_load_network(model), dataset).train_round(train, rows.seed, step + 1)
        return change * (len(rows.outcomes) / all_rows)

    def improve(self, server: Server, total: Tensors, step: int) -> None:
        for name, change in total.items():
            server.model[WEIGHTS + name] += change.float()

    @torch.no_grad()
    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        return _load_network(model)(self._inputs(model, bins))[:, 0].double()

    def _inputs(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        """Return the (N, F) inputs: flags for missing values and categories, and ranks of numbers to tame outliers."""
        missing = missing_bin(model)
        inputs = [(bins == missing).float()]
        bins_KN1 = bins.T[:, :, None]
        for column, bin_count, bins_N1 in zip(self.columns.values(), count_bins(model["edges"]), bins_KN1, strict=True):
            if column.categories:
                inputs.append((bins_N1 == torch.arange(bin_count)).float())
            else:
                standardized_rank = ((bins_N1 + 0.5) / bin_count - 0.5) * SPREAD
                inputs.append(torch.where(bins_N1 == missing, 0, standardized_rank))
        return torch.cat(inputs, 1)


@dataclass(frozen=True)
class _Task:
    """A site's rows and the round's network as a task of the engine."""

    network: nn.Module
    rows: TensorDataset
    criterion = nn.BCEWithLogitsLoss()

    def model(self) -> nn.Module:
        return self.network

    def data(self, split: str) -> TensorDataset | None:
        return self.rows if split == "train" else None

    def train_round(self, train: Train, seed: int, round: int) -> Tensors:
        """Run one training job of the engine, which reads and writes files, and return the change of the weights."""
        with TemporaryDirectory() as folder:
            model_path = Path(folder, "model")
            update_path = Path(folder, "update")
            write_model(self.network, model_path)
            job = Job(
                id="network",
                kind="train",
                model=model_path,
                update=update_path,
                train=train,
                mu=0.0,  # no proximal term
                metrics=(),
                seed=seed,
                round=round,
                client="",
            )
            run_job(self, job)
            return Tensors(load(update_path.read_bytes()))


def _new_network(hidden: int, inputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, 1))


def _load_network(model: Mapping[str, Tensor]) -> nn.Module:
    weights = Tensors(model).under(WEIGHTS)
    hidden, inputs = weights["0.weight"].shape
    network = _new_network(hidden, inputs)
    network.load_state_dict(weights)
    return network
