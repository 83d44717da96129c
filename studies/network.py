"""A small neural network for a study: each site trains it with Murmur's engine, and the changes are averaged."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from safetensors.torch import load
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur import Server, Tensors
from murmur.clients.engine.loop import run_job
from murmur.clients.engine.state import write_model
from murmur.clients.job import Job
from murmur.protocol.sections import Train
from murmur.studies.bins import MISSING, sizes
from murmur.studies.risk_model import RiskModel, Rows, Shapes

# N = rows, F = inputs of the network

WEIGHTS = "network/"  # prefix of the network's tensors in a version
BATCH, FEWEST_BATCHES, MOST_BATCHES = 32, 10, 200  # rows of a batch; batches at a site in one round
SPREAD = 12**0.5  # gives evenly distributed ranks a variance of 1


class Network(RiskModel):
    """One hidden layer, trained by FedAvg with a falling learning rate. ridge: weight decay times the rows."""

    kind = "network"
    rounds: int = 30
    hidden: int = 32
    rate: float = 0.2
    ridge: float = 10.0

    @property
    def steps(self) -> int:
        return self.rounds

    def initial(self, server: Server) -> Tensors:
        no_rows = torch.zeros(0, len(self.columns), dtype=torch.int64)
        weights = Tensors(_layers(self.hidden, self._inputs(server.model, no_rows).shape[1]).state_dict())
        weights["2.bias"].fill_(server.model["base"])
        counts = Tensors(rows=torch.tensor(server.state["rows"]), sites=torch.tensor(len(server.asked)))
        return weights.prefixed(WEIGHTS) | counts

    def shapes(self, model: Tensors, step: int) -> Shapes:
        return {name: tuple(tensor.shape) for name, tensor in model.under(WEIGHTS).items()}

    def sums(self, model: Tensors, rows: Rows, step: int) -> Tensors:
        """The change of the weights, times this site's share of all rows."""
        if not len(rows.outcomes):
            return model.under(WEIGHTS) * 0
        train = Train(
            # The same number at all sites: with epochs, a large site would count twice, by its steps and its share.
            steps=int((model["rows"] / model["sites"] / BATCH).clamp(FEWEST_BATCHES, MOST_BATCHES)),
            batch_size=BATCH,
            lr=self.rate * (1 - step / self.rounds),
            optimizer_options={"weight_decay": self.ridge / int(model["rows"])},
        )
        task = _Task(_network(model), TensorDataset(self._inputs(model, rows.bins), rows.outcomes.float()[:, None]))
        return task.change(train, rows.seed, step + 1) * (len(rows.outcomes) / int(model["rows"]))

    def improve(self, server: Server, total: Tensors, step: int) -> None:
        for name, change in total.items():
            server.model[WEIGHTS + name] += change.float()

    @torch.no_grad()
    def log_odds(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        return _network(model)(self._inputs(model, bins))[:, 0].double()

    def _inputs(self, model: Mapping[str, Tensor], bins: Tensor) -> Tensor:
        """(N, F): a flag for each category and for missing values; numbers by their rank, which tames outliers."""
        found = [(bins == MISSING).float()]
        for column, size, own in zip(self.columns.values(), sizes(model["edges"]), bins.T[:, :, None], strict=True):
            rank = torch.where(own == MISSING, 0, ((own + 0.5) / size - 0.5) * SPREAD)
            found.append((own == torch.arange(size)).float() if column.categories else rank)
        return torch.cat(found, 1)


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

    def change(self, train: Train, seed: int, round: int) -> Tensors:
        with TemporaryDirectory() as folder:
            model = Path(folder, "model")
            update = Path(folder, "update")
            write_model(self.network, model)
            job = Job(
                id="network", kind="train", model=model, update=update, train=train, mu=0.0, metrics=(), seed=seed,
                round=round, client="",
            )  # fmt: skip
            run_job(self, job)
            return Tensors(load(update.read_bytes()))


def _layers(hidden: int, inputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, 1))


def _network(model: Mapping[str, Tensor]) -> nn.Module:
    weights = Tensors(model).under(WEIGHTS)
    network = _layers(*weights["0.weight"].shape)
    network.load_state_dict(weights)
    return network
