"""How the replicas of a client stay synchronized: what they exchange, and how often.

Three of the methods use DDP, which sums gradients in the backward pass, unchanged or in half precision (`hook`). The
others are classes here. All take the same steps with the same examples; world is the number of ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ...job import Job
from ..randomness import derive_seed
from ..training.optimizer_step import resolve_precision
from .ranks import Ranks

RANK = 4  # of PowerSGD's matrices: in the paper, 2 was sufficient for images and 4 for text (tables 3, 4 and 7)
NARROW = {"bf16": torch.bfloat16, "fp16": torch.float16}

Hook = Callable[[Any], "torch.futures.Future[Tensor]"]  # of a dist.GradBucket


def exchange(job: Job, ranks: Ranks, parameters: Sequence[nn.Parameter]) -> Exchange:
    """The job's method; raises OperatorError if it can't be combined with other settings.

    parameters: the trained ones.
    """
    reduce = job.parallel.reduce
    if ranks.world == 1 or reduce == "allreduce":
        return Exchange(ranks)
    if job.dp.mode == "local":
        raise OperatorError(
            f'parallel.reduce = "{reduce}" with dp.mode = "local": DP-SGD needs an exact sum of the clipped '
            'gradients: set parallel.reduce = "allreduce"'
        )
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
        case _:
            return Exchange(ranks)


def hook(reduce: str) -> Hook | None:
    """DDP's function for a bucket of gradients, which replaces the all-reduce; None for the default.

    torch has such hooks, too, but its bf16 one requires NCCL.
    """
    return partial(_narrowed, NARROW[reduce]) if reduce in NARROW else None


def _narrowed(dtype: torch.dtype, bucket: Any) -> torch.futures.Future[Tensor]:
    whole = bucket.buffer()
    narrow = whole.to(dtype).div_(dist.get_world_size())
    future: Any = dist.all_reduce(narrow, async_op=True)
    return future.get_future().then(lambda done: whole.copy_(done.value()[0]))


class Exchange:
    """Only DDP's exchange in the backward pass. All ranks call the methods as collectives."""

    by_ddp = True  # the backward pass exchanges gradients
    apart = False  # ranks have different weights between two steps

    def __init__(self, ranks: Ranks) -> None:
        self.ranks = ranks
        self.state: dict[str, Tensor] = {}  # this rank's additional state by name, changed in place

    def gradients(self) -> None:
        """Replace each parameter's grad after the last backward pass of a step."""

    def weights(self, step: int) -> None:
        """Exchange weights after optimizer step `step`, counted from 1."""

    def finish(self, step: int) -> None:
        """Make all ranks' weights bit-identical after the last step."""


class PowerSgd(Exchange):
    """Sends gradients as products of two thin matrices; the error of one step is added to the next.

    Each matrix M (n, m) becomes P Q^T with P (n, r) and Q (m, r), by one step of power iteration from the last Q; this
    needs two exchanges per step for any model. Tensors that would not get smaller are sent exactly, with P.
    Source: Vogels, Karimireddy and Jaggi 2019, "PowerSGD", algorithms 1 and 2, arXiv:1905.13727. torch's DDP hook is
    not used, because its state is stored by bucket: it can't be restored after a kill, and more than one bucket crashes
    gloo.
    """

    by_ddp = False

    def __init__(self, ranks: Ranks, parameters: Sequence[nn.Parameter], seed: int) -> None:
        super().__init__(ranks)
        self.parameters = parameters
        self.thin: dict[int, tuple[Tensor, Tensor]] = {}  # by parameter: Q, and the error of the last step
        generator = torch.Generator().manual_seed(seed)
        for index, p in enumerate(parameters):
            n, m = (len(p), p[0].numel()) if p.ndim > 1 and p.numel() else (0, 0)
            r = min(RANK, n, m)
            if (n + m) * r < n * m:
                q = torch.randn(m, r, generator=generator).to(p.device)
                self.thin[index] = q, torch.zeros(n, m, device=p.device)
                self.state |= {f"powersgd.{index}.q": q, f"powersgd.{index}.error": self.thin[index][1]}

    @torch.no_grad()
    def gradients(self) -> None:
        used = [torch.full((1,), float(p.grad is not None), device=p.device) for p in self.parameters]
        grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in self.parameters]
        for index, (_, error) in self.thin.items():
            error += grads[index].reshape(error.shape)  # from here on M
        exact = [g.float() for index, g in enumerate(grads) if index not in self.thin]
        *means, users = self._mean([*(error @ q for q, error in self.thin.values()), *exact, torch.cat(used)])
        lefts = [torch.linalg.qr(p).Q for p in means[: len(self.thin)]]
        rest = iter(means[len(self.thin) :])
        rights = iter(self._mean([error.T @ p for p, (_, error) in zip(lefts, self.thin.values(), strict=True)]))
        for (q, error), p in zip(self.thin.values(), lefts, strict=True):
            q.copy_(next(rights))
            error -= p @ q.T
        products = iter([p @ q.T for p, (q, _) in zip(lefts, self.thin.values(), strict=True)])
        for index, (p, user) in enumerate(zip(self.parameters, users.tolist(), strict=True)):
            mean = next(products if index in self.thin else rest)
            p.grad = mean.view_as(p).to(p.dtype) if user else None  # unused by all ranks, so it must not change

    def _mean(self, tensors: list[Tensor]) -> list[Tensor]:
        """Their means over the ranks, by one exchange."""
        if not tensors:
            return []
        flat = torch.cat([t.reshape(-1) for t in tensors])
        dist.all_reduce(flat)
        parts = flat.div_(self.ranks.world).split([t.numel() for t in tensors])
        return [part.view(t.shape) for part, t in zip(parts, tensors, strict=True)]


class LocalSgd(Exchange):
    """Each rank trains separately; every `every` steps, and at the end, all use the mean of their weights.

    The optimizer's state (momentum, Adam's moments) and the fp16 loss scale are not exchanged.
    Source: Stich 2019, "Local SGD Converges Fast and Communicates Little", arXiv:1805.09767.
    """

    by_ddp = False
    apart = True

    def __init__(self, ranks: Ranks, parameters: Sequence[nn.Parameter], every: int) -> None:
        super().__init__(ranks)
        self.every = every
        self.groups = [[p for p in parameters if p.dtype == dtype] for dtype in {p.dtype: None for p in parameters}]

    def weights(self, step: int) -> None:
        if step % self.every == 0:
            self._each(self._mix, step)

    def finish(self, step: int) -> None:
        if step % self.every:
            self._each(self._average, step)

    @torch.no_grad()
    def _each(self, mix: Callable[[Tensor, int], None], step: int) -> None:
        """Apply `mix` in place to the weights as one vector per dtype."""
        for group in self.groups:
            flat = torch.cat([p.reshape(-1) for p in group])
            mix(flat, step)
            for p, part in zip(group, flat.split([p.numel() for p in group]), strict=True):
                p.copy_(part.view_as(p))

    def _mix(self, flat: Tensor, step: int) -> None:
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
        """pairs: the seed for random pairs; None for a ring."""
        super().__init__(ranks, parameters, every)
        self.pairs = pairs
        self._connected = pairs is None

    def finish(self, step: int) -> None:
        self._each(self._average, step)

    def neighbours(self, step: int) -> list[int]:
        """The ranks that this one averages with after a step, in ascending order."""
        rank = self.ranks.rank
        world = self.ranks.world
        if self.pairs is None:
            return sorted({(rank - 1) % world, (rank + 1) % world} - {rank})
        order = torch.randperm(world, generator=torch.Generator().manual_seed(derive_seed(self.pairs, step))).tolist()
        place = order.index(rank) ^ 1
        return [order[place]] if place < world else []

    def _mix(self, flat: Tensor, step: int) -> None:
        if not self._connected:  # all ranks must take part in NCCL's first call, but one may have no partner
            dist.all_reduce(flat.new_zeros(1))
            self._connected = True
        others = {peer: torch.empty_like(flat) for peer in self.neighbours(step)}
        if not others:
            return
        sends = [dist.P2POp(dist.isend, flat, peer) for peer in others]
        receives = [dist.P2POp(dist.irecv, other, peer) for peer, other in others.items()]
        for work in dist.batch_isend_irecv(sends + receives):
            work.wait()
        for other in others.values():
            flat += other
        flat /= 1 + len(others)
