"""Follows a script that trains with Opacus: gives it secret generators, and measures what each round costs."""

import gc
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from murmur.privacy.dp.accounting import PrivacyEvent

from ...compute.devices import CPU
from ...compute.randomness import secret_generator
from .patches import Patch
from .progress import Progress

History = list[tuple[float, float, int]]  # as in Opacus's accountants: noise, sampling rate and steps


class PrivateTraining:
    """The objects that `make_private` has created before the script's loop. Only create it if Opacus is imported."""

    def __init__(self, progress: Progress) -> None:
        from opacus import PrivacyEngine
        from opacus.optimizers import DPOptimizer
        from opacus.utils import uniform_sampler

        poisson = (
            uniform_sampler.UniformWithReplacementSampler,
            uniform_sampler.DistributedUniformWithReplacementSampler,
        )
        objects = gc.get_objects()  # a trainer or a function may hold them
        self._engines, self._optimizers, self._samplers = (
            [each for each in objects if issubclass(type(each), kind)] for kind in (PrivacyEngine, DPOptimizer, poisson)
        )
        self._progress = progress
        self._noise: list[float] = []  # of each step since the last update
        self._rates: list[float] = []  # of each batch that Poisson sampling has drawn, and that no round has used
        self._counted_steps = progress.all_steps
        self._patches = ExitStack()

        for optimizer in self._optimizers:
            optimizer.attach_step_hook(partial(self._note_step, optimizer.step_hook))
        for sampler_class in {*map(type, self._samplers)}:
            self._patches.enter_context(Patch.POISSON_BATCHES.replaced_by(self._draw, sampler_class))

    @property
    def is_used(self) -> bool:
        return bool(self._optimizers)

    def forget_steps(self) -> None:
        """Discard the steps so far, which no update has."""
        self._noise.clear()
        self._rates.clear()
        self._counted_steps = self._progress.all_steps

    def renew_generators(self) -> None:
        """Make noise and sampling secret. No numbers return, not even in a repeated round, whose noise would cancel."""
        for optimizer in self._optimizers:
            optimizer.generator = _new_generator(optimizer.params[0].device)
        for sampler in self._samplers:
            sampler.generator = _new_generator(CPU)

    def take_cost(self) -> PrivacyEvent | None:
        """Return an upper bound for the steps since the last update, also those after its round; None without any.

        A step without noise makes it infinite, and batches from another sampler get no amplification.
        """
        steps = len(self._noise)
        all_steps = self._progress.all_steps - self._counted_steps
        rates = self._rates[:steps]
        noise = min(self._noise, default=0.0) if steps >= all_steps else 0.0
        del self._rates[:steps]
        self._noise.clear()
        self._counted_steps += all_steps

        if not steps and not all_steps:
            return None
        if not steps or len(rates) < steps:
            return PrivacyEvent(noise_multiplier=noise, count=max(1, steps))
        return PrivacyEvent(noise_multiplier=noise, sampling="poisson", rate=max(rates), count=steps)

    def histories(self) -> list[History]:
        return [[*engine.accountant.history] for engine in self._engines]

    def load_histories(self, histories: Sequence[History]) -> None:
        for engine, history in zip(self._engines, histories, strict=False):
            engine.accountant.history = [tuple(entry) for entry in history]

    def follow_ledger(self, spent: Sequence[PrivacyEvent]) -> None:
        """Let the script's accountant include the rounds that the site has sent, and then had to repeat."""
        if len(self._engines) != 1 or any(event.sampling != "poisson" for event in spent):
            return
        (history,) = self.histories()
        if missing := max(0, sum(event.count for event in spent) - sum(steps for *_, steps in history)):
            last = spent[-1]
            self.load_histories([[*history, (last.noise_multiplier, last.rate, missing)]])

    def _note_step(self, own_hook: Callable[[Any], None] | None, optimizer: Any) -> None:
        self._noise.append(float(optimizer.noise_multiplier))
        if own_hook:
            own_hook(optimizer)

    def _draw(self, iterate: Callable[[Any], Iterator[Any]], sampler: Any) -> Iterator[Any]:
        for batch in iterate(sampler):
            if torch.is_grad_enabled():
                self._rates.append(min(1.0, sampler.sample_rate))
            yield batch


def _new_generator(device: torch.device) -> torch.Generator:
    return secret_generator(secrets.token_bytes(32), device)
