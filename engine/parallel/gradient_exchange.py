"""How the replicas of a client stay synchronized: what they exchange, and how often.

Three of the methods use DistributedDataParallel (DDP), which sums gradients in the backward pass, unchanged or in half
precision (`ddp_hook`). The others are classes here. All methods take the same steps with the same examples.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.precision import resolve_precision
from ..compute.randomness import derive_seed
from ..compute.ranks import Ranks
from ..task.job import Job

# The rank of PowerSGD's matrices. In the paper, 2 was sufficient for images and 4 for text (tables 3, 4 and 7).
POWERSGD_RANK = 4
HALF_PRECISION_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}

Hook = Callable[[Any], "torch.futures.Future[Tensor]"]  # its argument is a dist.GradBucket


def make_exchange(job: Job, ranks: Ranks, parameters: Sequence[nn.Parameter]) -> Exchange:
    """Return the exchange that the job's `parallel.reduce` names.

    Args:
        job: The job, whose seed, round and client also seed the random methods.
        ranks: The ranks that train together.
        parameters: The trained parameters.

    Raises:
        OperatorError: The method can't be combined with the job's other settings.
    """
    reduce = job.parallel.reduce
    if ranks.world == 1 or reduce == "allreduce":
        return Exchange(ranks)

    if job.dp.mode == "local":
        raise OperatorError(
            f'parallel.reduce = "{reduce}" with dp.mode = "local": DP-SGD needs an exact sum of the clipped '
            'gradients: set parallel.reduce = "allreduce"'
        ).without_data()

    match reduce:
        case "powersgd":
            if resolve_precision(job.train.precision, ranks.device) == "fp16":
                raise OperatorError(
                    'parallel.reduce = "powersgd" carries its error over to later steps, so it never recovers from '
                    'an fp16 overflow: set train.precision = "bf16" or "fp32"'
                )
            return PowerSgd(ranks, parameters, derive_seed("powersgd", job.seed, job.round, job.client))
        case "local-sgd":
            return LocalSgd(ranks, parameters, job.parallel.sync_every)
        case "gossip":
            return Gossip(ranks, parameters, job.parallel.sync_every)
        case "gossip-pairs":
            seed = derive_seed("gossip", job.seed, job.round, job.client)
            return Gossip(ranks, parameters, job.parallel.sync_every, pairs=seed)
        # For "bf16" and "fp16", DDP exchanges the gradients with `ddp_hook`.
        case _:
            return Exchange(ranks)


def ddp_hook(reduce: str) -> Hook | None:
    """Return the function that DDP calls for a bucket of gradients instead of its all-reduce, or None for the default.

    torch has such hooks, too, but its hook for bf16 requires NCCL.
    """
    if reduce not in HALF_PRECISION_DTYPES:
        return None
    return partial(_average_in_half_precision, HALF_PRECISION_DTYPES[reduce])


def _average_in_half_precision(dtype: torch.dtype, bucket: Any) -> torch.futures.Future[Tensor]:
    """Start averaging a DDP bucket over the ranks in `dtype`. The future copies the mean back into the bucket."""
    gradients = bucket.buffer()
    share = gradients.to(dtype).div_(dist.get_world_size())
    work: Any = dist.all_reduce(share, async_op=True)
    return work.get_future().then(lambda done: gradients.copy_(done.value()[0]))


class Exchange:
    """The default exchange, which leaves everything to DDP, and the base class of the others.

    The methods are collectives: all ranks call them in the same order.
    """

    uses_ddp = True  # whether DDP exchanges gradients in the backward pass
    weights_diverge = False  # whether the ranks' weights differ between two steps

    def __init__(self, ranks: Ranks) -> None:
        self.ranks = ranks
        self.state: dict[str, Tensor] = {}  # this rank's additional state by name, changed in place

    def gradients(self) -> None:
        """Replace each parameter's grad after the last backward pass of a step."""

    def weights(self, step: int) -> None:
        """Exchange weights after optimizer step `step`, counted from 1."""

    def finish(self, step: int) -> None:
        """Make all ranks' weights bit-identical after the last step."""


class _Compression(NamedTuple):
    """PowerSGD's state for one parameter, whose gradient is viewed as a matrix of shape (n, m)."""

    q: Tensor  # the right factor of the last step, (m, r)
    error: Tensor  # what the approximations have left out so far, (n, m)


class PowerSgd(Exchange):
    """Sends gradients as products of two thin matrices; the error of one step is added to the next.

    Each matrix M (n, m) becomes P Q^T with P (n, r) and Q (m, r), by one step of power iteration from the last Q; this
    needs two exchanges per step for any model. Tensors that would not get smaller are sent exactly, with P.
    Source: Vogels, Karimireddy and Jaggi 2019, "PowerSGD", algorithms 1 and 2, arXiv:1905.13727. torch's DDP hook is
    not used, because its state is stored by bucket: it can't be restored after a kill, and more than one bucket crashes
    gloo.
    """

    uses_ddp = False

    def __init__(self, ranks: Ranks, parameters: Sequence[nn.Parameter], seed: int) -> None:
        """Set up Q and the error for each parameter that compression makes smaller. `seed` is the same on all ranks."""
        super().__init__(ranks)
        self.parameters = parameters
        self._compressed: dict[int, _Compression] = {}  # by the index of the parameter

        generator = torch.Generator().manual_seed(seed)  # every rank must start from the same Q
        for index, parameter in enumerate(parameters):
            if parameter.ndim < 2 or not parameter.numel():
                continue
            rows = len(parameter)
            columns = parameter[0].numel()
            matrix_rank = min(POWERSGD_RANK, rows, columns)
            factors_are_smaller = (rows + columns) * matrix_rank < rows * columns
            if factors_are_smaller:
                q = torch.randn(columns, matrix_rank, generator=generator).to(parameter.device)
                error = torch.zeros(rows, columns, device=parameter.device)
                self._compressed[index] = _Compression(q, error)
                self.state |= {f"powersgd.{index}.q": q, f"powersgd.{index}.error": error}

    @torch.no_grad()
    def gradients(self) -> None:
        """Replace each gradient by its mean over the ranks: approximated as P Q^T if compressed, otherwise exact."""
        compressed = list(self._compressed.values())
        used_here = [
            torch.full((1,), float(parameter.grad is not None), device=parameter.device)
            for parameter in self.parameters
        ]
        grads = [
            torch.zeros_like(parameter) if parameter.grad is None else parameter.grad for parameter in self.parameters
        ]

        # From here until the approximation is subtracted, `error` holds M: the gradient plus the earlier error.
        for index, (_, error) in self._compressed.items():
            error += grads[index].reshape(error.shape)

        # The first exchange averages each P = M Q, the uncompressed gradients, and which parameters were used.
        uncompressed = [grad.float() for index, grad in enumerate(grads) if index not in self._compressed]
        *means, used_shares = self._mean([*(error @ q for q, error in compressed), *uncompressed, torch.cat(used_here)])
        left_factors = [torch.linalg.qr(left).Q for left in means[: len(compressed)]]  # orthonormal columns
        exact_means = iter(means[len(compressed) :])

        # The second exchange averages each Q = M^T P. What P Q^T misses of M is the next step's error.
        factored = list(zip(left_factors, compressed, strict=True))
        right_factors = self._mean([error.T @ left for left, (_, error) in factored])
        for (left, (q, error)), right in zip(factored, right_factors, strict=True):
            q.copy_(right)
            error -= left @ q.T

        approximations = iter([left @ q.T for left, (q, _) in factored])
        for index, (parameter, used_share) in enumerate(zip(self.parameters, used_shares.tolist(), strict=True)):
            mean = next(approximations if index in self._compressed else exact_means)
            # A parameter that no rank used must not change, so it gets no gradient.
            parameter.grad = mean.view_as(parameter).to(parameter.dtype) if used_share else None

    def _mean(self, tensors: list[Tensor]) -> list[Tensor]:
        """Return each tensor's mean over the ranks, using a single all-reduce."""
        if not tensors:
            return []
        flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
        dist.all_reduce(flat)
        parts = flat.div_(self.ranks.world).split([tensor.numel() for tensor in tensors])
        return [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]


class LocalSgd(Exchange):
    """Each rank trains separately; every `every` steps, and at the end, all use the mean of their weights.

    The optimizer's state (momentum, Adam's moments) and the fp16 loss scale are not exchanged.
    Source: Stich 2019, "Local SGD Converges Fast and Communicates Little", arXiv:1805.09767.
    """

    uses_ddp = False
    weights_diverge = True

    def __init__(self, ranks: Ranks, parameters: Sequence[nn.Parameter], every: int) -> None:
        super().__init__(ranks)
        self.every = every
        by_dtype: dict[torch.dtype, list[nn.Parameter]] = {}
        for parameter in parameters:
            by_dtype.setdefault(parameter.dtype, []).append(parameter)
        self._dtype_groups = list(by_dtype.values())

    def weights(self, step: int) -> None:
        if step % self.every == 0:
            self._mix_weights(self._mix, step)

    def finish(self, step: int) -> None:
        if step % self.every:
            self._mix_weights(self._average, step)

    @torch.no_grad()
    def _mix_weights(self, mix: Callable[[Tensor, int], None], step: int) -> None:
        """Flatten the weights into one vector per dtype, let `mix` change it in place, and copy it back."""
        for group in self._dtype_groups:
            flat = torch.cat([parameter.reshape(-1) for parameter in group])
            mix(flat, step)
            sizes = [parameter.numel() for parameter in group]
            for parameter, part in zip(group, flat.split(sizes), strict=True):
                parameter.copy_(part.view_as(parameter))

    def _mix(self, flat: Tensor, step: int) -> None:
        """Synchronize the flattened weights during training. `Gossip` overrides this."""
        self._average(flat, step)

    def _average(self, flat: Tensor, step: int) -> None:
        dist.all_reduce(flat)
        flat /= self.ranks.world


class Gossip(LocalSgd):
    """Like LocalSgd, but each rank only averages with its neighbours; all ranks average once, at the end.

    In a ring, the neighbours are the previous and the next rank. In pairs, it is one random rank each time, and with an
    odd number of ranks one has none. In both cases, the mean over all ranks is preserved.
    Source of the ring: Lian et al. 2017, "Can Decentralized Algorithms Outperform Centralized Algorithms?",
    arXiv:1705.09056; of the pairs: Boyd et al. 2006, "Randomized Gossip Algorithms", doi:10.1109/TIT.2006.874516.
    """

    def __init__(
        self, ranks: Ranks, parameters: Sequence[nn.Parameter], every: int, *, pairs: int | None = None
    ) -> None:
        """Gossip in random pairs drawn with the seed `pairs`, or in a ring if it is None."""
        super().__init__(ranks, parameters, every)
        self._pairing_seed = pairs
        self._connected = pairs is None

    def finish(self, step: int) -> None:
        self._mix_weights(self._average, step)

    def neighbours(self, step: int) -> list[int]:
        """Return the ranks that this one averages with after a step, in ascending order."""
        rank = self.ranks.rank
        world = self.ranks.world
        if self._pairing_seed is None:
            return sorted({(rank - 1) % world, (rank + 1) % world} - {rank})

        # Every rank draws the same order, in which positions 0 and 1 are a pair, 2 and 3, and so on.
        generator = torch.Generator().manual_seed(derive_seed(self._pairing_seed, step))
        order = torch.randperm(world, generator=generator).tolist()
        partner_position = order.index(rank) ^ 1
        return [order[partner_position]] if partner_position < world else []

    def _mix(self, flat: Tensor, step: int) -> None:
        """Replace the flattened weights by their mean with those of this step's neighbours, in place."""
        if not self._connected:  # all ranks must take part in NCCL's first call, but one may have no partner
            dist.all_reduce(flat.new_zeros(1))
            self._connected = True

        peer_weights = {peer: torch.empty_like(flat) for peer in self.neighbours(step)}
        if not peer_weights:
            return

        sends = [dist.P2POp(dist.isend, flat, peer) for peer in peer_weights]
        receives = [dist.P2POp(dist.irecv, weights, peer) for peer, weights in peer_weights.items()]
        for work in dist.batch_isend_irecv(sends + receives):
            work.wait()

        for weights in peer_weights.values():
            flat += weights
        flat /= 1 + len(peer_weights)
