"""Divides a data set among virtual clients, reproducibly from a seed. Needs only numpy.

N = examples, K = clients, C = classes, F = features
"""

from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, kw_only=True)
class Partition:
    """Each client's examples, as sorted indices; an example belongs to one client or none.

    Attributes:
        parts: The indices of each client's examples.
        described: How the partition was created, with its seed, in one line.
        names: The clients' names, if the data has them.
    """

    parts: tuple[Array, ...]
    described: str
    names: tuple[str, ...] = field(default=())

    def __len__(self) -> int:
        return len(self.parts)

    def __getitem__(self, client: int) -> Array:
        return self.parts[client]

    @cached_property
    def sizes(self) -> Array:
        """The number of examples of each client, (K,)."""
        return np.array([len(part) for part in self.parts])

    def counts(self, labels: Any) -> Array:
        """Return the number of examples of each class at each client, (K, C), with classes in the order of labels."""
        classes, codes = np.unique(one_each(labels), return_inverse=True)
        return np.array([np.bincount(codes[part], minlength=len(classes)) for part in self.parts])

    def facts(self, labels: Any = None) -> dict[str, float]:
        """Return the numbers of clients and examples, and the sizes of the smallest, median and largest client.

        With labels, there is also "skew": the total variation distance between a client's class distribution and the
        overall one, averaged over the clients and weighted by their examples.
        """
        sizes = self.sizes
        statistics = {
            "clients": float(len(self)),
            "examples": float(sizes.sum()),
            "smallest": float(sizes.min()),
            "median": float(np.median(sizes)),
            "largest": float(sizes.max()),
        }

        if labels is not None and sizes.sum():
            counts_KC = self.counts(labels)
            overall_shares_C = counts_KC.sum(0) / counts_KC.sum()
            client_shares_KC = counts_KC / np.maximum(sizes, 1)[:, None]
            distance_K = np.abs(client_shares_KC - overall_shares_C).sum(1) / 2
            statistics["skew"] = float((distance_K * sizes).sum() / sizes.sum())
        return statistics


def iid(examples: int | Sized, clients: int, *, seed: int = 0) -> Partition:
    """Shuffle the examples and divide them evenly: sizes differ by at most one. Give their number, or their labels."""
    examples = _count(examples)
    _check_sizes(examples, clients, smallest=1)
    parts = np.array_split(np.random.default_rng(seed).permutation(examples), clients)
    return _make_partition(parts, f"iid, seed {seed}")


def dirichlet(labels: Any, clients: int, alpha: float, *, seed: int = 0, smallest: int = 1) -> Partition:
    """Create label skew: divide each class by shares drawn from Dir(alpha). The clients' sizes differ as well.

    Source: Yurochkin et al. 2019, "Bayesian Nonparametric Federated Learning of Neural Networks", section 4,
    arXiv:1905.12022.

    Args:
        labels: The class of each example.
        clients: The number of clients.
        alpha: 0.1 gives each client few classes; 100 or more gives all nearly the same mix.
        seed: The seed of all random draws.
        smallest: Clients with fewer examples get more, drawn from the largest clients.
    """
    labels = one_each(labels)
    classes = np.unique(labels)
    shares_KC = class_shares(clients, len(classes), alpha, seed)
    parts = divide(labels, shares_KC, seed + 1, smallest, classes=classes)
    return _make_partition(parts, f"Dirichlet by label, alpha {alpha:g}, seed {seed}")


def class_shares(clients: int, classes: int, alpha: float, seed: int) -> Array:
    """Draw each client's share of each class from Dir(alpha), (K, C); columns sum to 1. See `dirichlet`."""
    if clients < 1 or not alpha > 0:
        raise OperatorError(f"clients = {clients} and alpha = {alpha:g}: both must be positive")
    shares_CK = np.random.default_rng(seed).dirichlet(np.full(clients, alpha), classes)
    if not np.isfinite(shares_CK).all():
        raise OperatorError(f"alpha = {alpha:g} is too small for {clients} clients: no shares can be drawn")
    return shares_CK.T


def divide(labels: Array, shares_KC: Array, seed: int, smallest: int = 0, *, classes: Any = None) -> list[Array]:
    """Divide each class by the given shares, and return the sorted indices of each client's examples.

    Every example belongs to exactly one client.

    Args:
        labels: The class of each example, (N,).
        shares_KC: Each client's share of each class; columns sum to 1.
        seed: The seed of the shuffling.
        smallest: Clients with fewer examples get more, drawn from the largest clients.
        classes: The label of each column of the shares, (C,); by default 0, 1, 2, …
    """
    rng = np.random.default_rng(seed)
    _check_sizes(len(labels), len(shares_KC), smallest)
    if classes is None:
        classes = range(shares_KC.shape[1])

    # Shuffle the examples of each class, and cut them into one piece for each client.
    pieces_by_client: list[list[Array]] = [[] for _ in shares_KC]
    for label, share_K in zip(classes, shares_KC.T, strict=True):
        class_examples = rng.permutation(np.flatnonzero(labels == label))
        cuts = np.rint(np.cumsum(share_K)[:-1] * len(class_examples)).astype(np.int64)
        for pieces, piece in zip(pieces_by_client, np.split(class_examples, cuts), strict=True):
            pieces.append(piece)

    # Shuffle each client's examples, so that those that it may give to small clients are of random classes.
    parts = [rng.permutation(np.concatenate(pieces)) for pieces in pieces_by_client]
    return _fill_small_clients(parts, smallest)


def shards(labels: Any, clients: int, per_client: int = 2, *, seed: int = 0) -> Partition:
    """Create the pathological split: sort by label, cut into equal shards, and give each client `per_client` at random.

    Source: McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", section 3,
    arXiv:1602.05629.
    """
    labels = one_each(labels)
    if per_client < 1:
        raise OperatorError(f"per_client = {per_client}: each client needs a shard")
    _check_sizes(len(labels), clients * per_client, smallest=1)

    all_shards = np.array_split(np.argsort(labels, kind="stable"), clients * per_client)
    numbers_by_client = np.random.default_rng(seed).permutation(len(all_shards)).reshape(clients, per_client)
    parts = [np.concatenate([all_shards[number] for number in numbers]) for numbers in numbers_by_client]
    return _make_partition(parts, f"{per_client} shards of sorted labels each, seed {seed}")


def quantity(examples: int | Sized, clients: int, sigma: float = 1.0, *, seed: int = 0, smallest: int = 1) -> Partition:
    """Create quantity skew: all clients get the same mix, in sizes proportional to exp(sigma * N(0, 1)).

    `examples` is their number, or their labels. Clients with fewer than `smallest` examples get more from the largest
    clients.

    Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", appendix C.1, arXiv:1812.06127, whose
    sizes are lognormal.
    """
    if not 0 <= sigma <= 10:
        raise OperatorError(f"sigma = {sigma:g}: the standard deviation of log sizes must be between 0 and 10")
    examples = _count(examples)
    _check_sizes(examples, clients, smallest)

    rng = np.random.default_rng(seed)
    share_K = np.exp(sigma * rng.standard_normal(clients))
    cuts = np.rint(np.cumsum(share_K / share_K.sum())[:-1] * examples).astype(np.int64)
    parts = _fill_small_clients(np.split(rng.permutation(examples), cuts), smallest)
    return _make_partition(parts, f"sizes lognormal, sigma {sigma:g}, seed {seed}")


def by_feature(features: Any, clients: int, mix: float = 0.0, *, seed: int = 0) -> Partition:
    """Create feature skew: sort the examples by a feature, and cut them into equal pieces, one per client.

    Args:
        features: One number per example, (N,), or several, (N, F), whose direction of largest variance is used. Further
            dimensions are flattened.
        clients: The number of clients.
        mix: The share of the examples, drawn at random, that is distributed evenly instead.
        seed: The seed of that draw.
    """
    values = np.asarray(as_array(features), np.float64)
    if not 0 <= mix <= 1:
        raise OperatorError(f"mix = {mix:g}: a part of the examples, between 0 and 1")
    _check_sizes(len(values), clients, smallest=1)
    if not np.isfinite(values).all():
        raise OperatorError("the features hold NaN or infinity: examples can't be sorted by them")

    if values.ndim > 1:
        values = _first_principal_component(values.reshape(len(values), -1))
    rng = np.random.default_rng(seed)
    order = np.argsort(values, kind="stable")
    is_mixed = rng.random(len(order)) < mix
    order[is_mixed] = rng.permutation(order[is_mixed])
    return _make_partition(
        np.array_split(order, clients), f"in the order of a feature, {mix:.0%} dealt evenly, seed {seed}"
    )


def by_group(groups: Any, *, smallest: int = 1) -> Partition:
    """Create one client for each value of a column, such as writer, role or hospital, in sorted order.

    Args:
        groups: The value of each example.
        smallest: Values with fewer examples get no client.
    """
    values, codes = np.unique(one_each(groups, "groups"), return_inverse=True)
    order = np.argsort(codes, kind="stable")
    ends = np.cumsum(np.bincount(codes, minlength=len(values)))
    all_parts = np.split(order, ends[:-1])

    named_parts = [
        (str(value), part) for value, part in zip(values.tolist(), all_parts, strict=True) if len(part) >= smallest
    ]
    if not named_parts:
        raise OperatorError(f"no value of the column has {smallest} examples: lower smallest")
    names, parts = zip(*named_parts, strict=True)
    return Partition(parts=parts, names=names, described=f"by the values of a column, {len(parts)} of them")


def as_array(values: Any) -> Array:
    """Return the values as an array, also from a tensor on a GPU."""
    return np.asarray(values.cpu() if getattr(values, "is_cuda", False) else values)


def one_each(labels: Any, what: str = "labels") -> Array:
    """Return one label for each example, (N,), also from a column with the shape (N, 1). Errors call them `what`.

    Raises:
        OperatorError: If they have another shape, or if a label is None or NaN.
    """
    labels_N = as_array(labels)
    if labels_N.ndim == 2 and labels_N.shape[1] == 1:
        labels_N = labels_N[:, 0]
    if labels_N.ndim != 1:
        hint = "; of one-hot labels take .argmax(1)" if labels_N.ndim == 2 else ""
        raise OperatorError(f"the {what} have the shape {labels_N.shape}, and one for each example is needed{hint}")

    # NaN is the only value that differs from itself.
    if labels_N.dtype == object:
        missing = np.array([label is None or label != label for label in labels_N])
    else:
        missing = labels_N != labels_N
    if count := int(np.count_nonzero(missing)):
        raise OperatorError(
            f"{count:,} of {len(labels_N):,} {what} are missing, the first at index {int(np.argmax(missing))}: leave "
            "these examples out, or give them a label"
        )
    return labels_N


METHODS: Mapping[str, Callable[..., Partition]] = {
    "iid": iid,
    "dirichlet": dirichlet,
    "shards": shards,
    "quantity": quantity,
    "feature": by_feature,
    "group": by_group,
}


def _make_partition(parts: Sequence[Array], described: str) -> Partition:
    return Partition(parts=tuple(np.sort(part) for part in parts), described=f"{len(parts)} clients, {described}")


def _count(examples: Any) -> int:
    """Return the number of examples, which is given as such or as anything with one entry for each."""
    try:
        return len(examples)
    except TypeError:
        return examples


def _check_sizes(examples: int, clients: int, smallest: int) -> None:
    """Raise OperatorError unless there is a client, and there are enough examples to give each client `smallest`."""
    if clients < 1:
        raise OperatorError(f"clients = {clients}: at least one is needed")
    if clients * smallest > examples:
        raise OperatorError(f"{examples} examples cannot give {clients} clients {smallest} each")


def _fill_small_clients(parts: list[Array], smallest: int) -> list[Array]:
    """Give each client at least `smallest` examples, taken from the largest clients, and return the sorted parts."""
    for client in range(len(parts)):
        while (missing := smallest - len(parts[client])) > 0:
            donor = max(range(len(parts)), key=lambda other: (len(parts[other]), other))
            moved = min(missing, len(parts[donor]) - smallest)
            parts[client] = np.concatenate([parts[client], parts[donor][:moved]])
            parts[donor] = parts[donor][moved:]
    return [np.sort(part) for part in parts]


def _first_principal_component(features_NF: Array) -> Array:
    """Return each example's position along the direction of largest variance, (N,), found by power iteration.

    The direction's sign is chosen so that its largest component is positive.
    """
    centred_NF = features_NF - features_NF.mean(0)
    direction_F = centred_NF.std(0) + 1e-12
    for _ in range(50):
        direction_F = centred_NF.T @ (centred_NF @ direction_F)
        norm = float(np.linalg.norm(direction_F))
        if not norm:
            return np.zeros(len(features_NF))
        direction_F = direction_F / norm

    largest_component = direction_F[np.argmax(np.abs(direction_F))]
    return centred_NF @ (direction_F * np.sign(largest_component))
