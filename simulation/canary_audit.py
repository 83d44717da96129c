"""Privacy audit: simulates a run with canaries, and measures how well its final model reveals which ones took part.

Canaries are examples or clients. A canary example is a client's own one with shuffled input elements and another
target, so its loss is only small if it was memorized. A canary client is an additional one whose update is a random
direction, as in Andrew et al. 2023, "One-shot Empirical Privacy Estimation for Federated Learning", arXiv:2302.03098.

    M = canaries, D = trained parameters
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate

from murmur.engine.compute.devices import default_device, move
from murmur.engine.compute.placement import on_device
from murmur.engine.compute.randomness import derive_seed
from murmur.engine.data.collating import collate_for
from murmur.engine.loss.objective import Objective
from murmur.engine.model.files import build_model, remove_compile_wrappers
from murmur.engine.task.task import Task, task_imports
from murmur.privacy.audit import Array, EpsilonBound, audit
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe

from .federation import Federation, as_federation, find_federation
from .history import History, Round
from .run import simulate

Unit = Literal["example", "client"]
Pair = tuple[Any, Any]
Tensors = Mapping[str, Tensor]


@dataclass(frozen=True, kw_only=True, slots=True)
class Audit:
    """The result of an audit: `finding` has the bound, `included` is the number of canaries that took part."""

    unit: Unit
    included: int
    finding: EpsilonBound
    history: History


def audit_run(
    federation: Any,
    recipe: Recipe | None = None,
    *,
    unit: Unit = "example",
    canaries: int = 200,
    examples: int = 50,
    clients: int | None = None,
    rounds: int | None = None,
    seed: int = 0,
    delta: float = 1e-5,
    confidence: float = 0.95,
    secure: bool = False,
    options: Mapping[str, Any] | None = None,
    on_round: Callable[[Round], None] | None = None,
) -> Audit:
    """Run the recipe once with canaries in the federation and all clients in every round.

    A fair coin decides whether each canary takes part. The better the final model reveals these coins, the higher the
    lower bound on epsilon that the audit finds.

    Args:
        federation: The clients, as for `simulate`.
        recipe: The settings; by default the folder's recipe, or all defaults.
        unit: Whether canaries are examples or whole clients. With "client", all clients have equal weights, so that
            canaries with a single example count as much as others.
        canaries: The number of canaries, of which about half take part.
        examples: The maximum number of real examples per client. With few, the audit is fast and memorization easy.
        clients: The number of clients, as for `simulate`.
        rounds: Overrides the recipe's number of rounds.
        seed: The seed of the coins and the canaries; the run itself uses the recipe's.
        delta: The delta for the bound on epsilon.
        confidence: The confidence level of that bound.
        secure: Whether updates are masked.
        options: Arguments of the function that creates the federation.
        on_round: Called after each round.

    Raises:
        OperatorError: If the recipe or the clients' data can't be audited, or the run diverges.
    """
    folder_recipe = None
    if isinstance(federation, str | Path):
        real_clients, folder_recipe = find_federation(str(federation), clients, options)
    else:
        real_clients = as_federation(federation, clients, options)
    recipe = recipe or folder_recipe or parse_recipe({"name": "audit", "task": "audit"})

    rng = np.random.default_rng(seed)
    included_M = rng.random(canaries) < 0.5
    # An experiment has the `clients` to simulate. Its `scores` are higher for canaries that seem to have taken part.
    if unit == "example":
        experiment: _CanaryExamples | _CanaryClients = _CanaryExamples(real_clients, included_M, rng, examples)
    else:
        uniform_strategy = recipe.strategy.model_copy(update={"weighting": "uniform"})
        recipe = recipe.model_copy(update={"strategy": uniform_strategy})
        experiment = _CanaryClients(real_clients, included_M, seed, examples, recipe)

    with TemporaryDirectory(prefix="murmur-audit-") as folder:
        history = simulate(
            experiment.clients,
            recipe,
            rounds=rounds,
            cohort=0,  # all clients
            secure=secure,
            on_round=on_round,
            folder=folder,
            progress=False,
        )
        scores_M = experiment.scores(load_file(Path(folder) / "version-0.safetensors"), history.state_dict())

    if not np.isfinite(scores_M).all():
        raise OperatorError("the run diverged, so its final model has no finite scores: lower train.lr")
    finding = audit(scores_M, included_M, delta=delta, confidence=confidence)
    return Audit(unit=unit, included=int(included_M.sum()), finding=finding, history=history)


class _CanaryExamples:
    """Canary examples, equally many at each client. Those excluded by the coins are not used in training."""

    def __init__(self, federation: Federation, included_M: Array, rng: np.random.Generator, examples: int) -> None:
        """Turn some of each client's examples into canaries, and create `clients`, the tasks to simulate.

        Each client trains on at most `examples` of its other examples, and on its canaries that are in `included_M`.
        """
        self._task = federation.task(federation.ids[0])
        self._canaries: dict[int, Pair] = {}
        self.clients: dict[str, Task] = {}
        for position, client in enumerate(federation.ids):
            task = federation.task(client)
            numbers = range(position, len(included_M), len(federation))  # the canaries go to the clients in turn
            count = len(numbers)
            train = _train_data(task, client)
            if len(train) <= count:
                raise OperatorError(
                    f"{client} has {len(train)} examples, which leaves none in addition to {count} canaries"
                )

            # A canary is a random example with shuffled inputs and the target of another one.
            order = rng.permutation(len(train)).tolist()
            originals = [train[row] for row in order[:count]]
            new_targets = _permute_targets([target for _, target in originals])
            for number, (inputs, _), target in zip(numbers, originals, new_targets, strict=True):
                self._canaries[number] = (_shuffle_elements(inputs, rng), target)

            real_examples = [train[row] for row in order[count : count + examples]]
            included_canaries = [self._canaries[number] for number in numbers if included_M[number]]
            self.clients[client] = _TaskWithData(task, real_examples + included_canaries)

    @torch.no_grad()
    def scores(self, first: Tensors, last: Tensors) -> Array:
        """Return each canary's negative loss in the final model, (M,): the higher, the more likely it took part."""
        device = default_device()
        model = build_model(self._task, device)
        objective = Objective(self._task)
        model.load_state_dict(last)
        model.eval()

        collate = collate_for(self._task, "test") or default_collate  # without augmentation
        scores: list[float] = []
        with on_device(model, device):
            for number in range(len(self._canaries)):
                inputs, target = move(collate([self._canaries[number]]), device)
                scores.append(-float(objective.loss(model(inputs), target)))
        return np.array(scores)


class _CanaryClients:
    """Canary clients: each one's loss decreases along its random direction only."""

    def __init__(self, federation: Federation, included_M: Array, seed: int, examples: int, recipe: Recipe) -> None:
        """Create `clients`: the real ones with at most `examples` examples each, and the canaries in `included_M`."""
        self._seed = seed
        self._count = len(included_M)
        self._model = federation.task(federation.ids[0]).model

        # A canary has one example and takes `steps_over(1)` steps in a round. With gradients of this norm, SGD gives
        # its update the norm `update_norm`.
        update_norm = recipe.dp.clip_norm if recipe.dp.mode != "off" else 1.0
        gradient_norm = update_norm / (recipe.train.lr * recipe.train.steps_over(1))

        self.clients: dict[str, Task] = {}
        for client in federation.ids:
            task = federation.task(client)
            train = _train_data(task, client)
            real_examples = [train[row] for row in range(min(examples, len(train)))]
            self.clients[client] = _TaskWithData(task, real_examples, model=self._make_model)
        for number in np.flatnonzero(included_M).tolist():
            self.clients[f"zz-canary-{number:06d}"] = _Canary(self._make_model, number, gradient_norm)

    def _make_model(self) -> nn.Module:
        return _Pushed(remove_compile_wrappers(self._model()), self._seed)

    def scores(self, first: Tensors, last: Tensors) -> Array:
        """Return how far the model moved along each canary's direction, (M,); far suggests that it took part."""
        names = [name for name, parameter in self._make_model().named_parameters() if parameter.requires_grad]
        change_D = torch.cat([(last[name] - first[name]).flatten() for name in names])
        scores = [float(change_D @ _direction(self._seed, number, len(change_D))) for number in range(self._count)]
        return np.array(scores)


class _Pushed(nn.Module):
    """A task's model that also accepts canary numbers as input, and returns the parameters times the direction."""

    def __init__(self, model: nn.Module, seed: int) -> None:
        super().__init__()
        self.model = model
        self._seed = seed

    def forward(self, inputs: Any) -> Any:
        if not (isinstance(inputs, dict) and "canary" in inputs):
            return self.model(inputs)
        weights_D = torch.cat([parameter.flatten() for parameter in self.model.parameters() if parameter.requires_grad])
        directions = (_direction(self._seed, number, len(weights_D)) for number in inputs["canary"].tolist())
        return torch.stack([weights_D @ move(direction_D, weights_D.device) for direction_D in directions])


class _Canary:
    """A client with one example, its number, whose gradient is `-gradient_norm` times its direction."""

    def __init__(self, model: Callable[[], nn.Module], number: int, gradient_norm: float) -> None:
        self.model = model
        self._number = number
        self._gradient_norm = gradient_norm

    def data(self, split: str) -> Dataset[Any] | None:
        if split != "train":
            return None
        inputs = {"canary": torch.tensor(self._number)}
        return _as_dataset([(inputs, torch.tensor(0))])

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return -self._gradient_norm * output.sum()


class _TaskWithData:
    """A task with other training data and no test data; perhaps with a wrapped model."""

    sampling_weights = None  # the task's are those of other examples

    def __init__(self, task: Task, train: list[Pair], *, model: Callable[[], nn.Module] | None = None) -> None:
        self._task = task
        self._train = _as_dataset(train)
        self.model = model or task.model

    def data(self, split: str) -> Dataset[Any] | None:
        return self._train if split == "train" else None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._task, name)


class _Pairs(Dataset[Any]):
    """A data set of (inputs, target) pairs in a list."""

    def __init__(self, pairs: list[Pair]) -> None:
        self._pairs = pairs

    def __len__(self) -> int:
        return len(self._pairs)

    def __getitem__(self, index: int) -> Pair:
        return self._pairs[index]


def _as_dataset(pairs: list[Pair]) -> Dataset[Any]:
    """Return the pairs as a data set, stacked into tensors if possible, which trains many times faster."""
    inputs, targets = zip(*pairs, strict=True)
    for values in (inputs, targets):
        if not all(isinstance(value, Tensor) and value.shape == values[0].shape for value in values):
            return _Pairs(pairs)
    return TensorDataset(torch.stack(inputs), torch.stack(targets))


def _direction(seed: int, number: int, size: int) -> Tensor:
    """Return a canary's random unit vector, (D,), which is reproducible from the seed and the canary's number."""
    generator = torch.Generator().manual_seed(derive_seed("canary", seed, number))
    normal_D = torch.randn(size, generator=generator)
    return normal_D / normal_D.norm()


def _train_data(task: Task, client: str) -> Any:
    """Return the task's training data, or raise OperatorError unless it is a single map-style data set."""
    with task_imports(task):
        data = task.data("train")
    if isinstance(data, DataLoader):
        raise OperatorError(f"{client} has a DataLoader to train on: for canaries, return its .dataset")
    if data is None:
        raise OperatorError(f"{client} has no train data")
    if not (hasattr(data, "__len__") and hasattr(data, "__getitem__")) or isinstance(data, Mapping):
        raise OperatorError(f"{client} has a {type(data).__name__} to train on: canaries need one map-style data set")
    return data


def _shuffle_elements(value: Any, rng: np.random.Generator) -> Any:
    """Return a tensor with its elements shuffled; other values are unchanged."""
    if not isinstance(value, Tensor):
        return value
    order = torch.from_numpy(rng.permutation(value.numel()))
    return value.flatten()[order].reshape(value.shape)


def _permute_targets(targets: list[Any]) -> list[Any]:
    """Return the targets permuted so that every example gets another class, if each class is small enough.

    In sorted order, each example takes the target half the list away. Targets other than numbers are not sorted.
    """
    sort_keys = [
        float(target) if isinstance(target, Tensor | float | int) and np.ndim(target) == 0 else 0.0
        for target in targets
    ]
    order = np.argsort(sort_keys, kind="stable").tolist()

    permuted = list(targets)
    for rank, index in enumerate(order):
        opposite_rank = (rank + len(order) // 2) % len(order)
        permuted[index] = targets[order[opposite_rank]]
    return permuted
