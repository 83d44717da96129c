"""The random numbers of code that trains by itself: a custom loop, a Flower app, or a user's algorithm.

Such code may draw privacy noise from the global generators, as Opacus and Flower's `LocalDpMod` do. Whoever can compute
this noise can subtract it. So at a real site, the generators depend on the job's secret. A simulation has no secret,
and stays reproducible.
"""

import hmac
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Protocol

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from murmur.protocol.errors import OperatorError

from ..compute.randomness import derive_seed, secretly_seeded
from ..compute.ranks import Ranks
from ..session import Session
from ..task.check_result import Report, yellow
from ..task.job import Job

NOISE_IS_SIMULATED = yellow(
    "privacy",
    "the task adds privacy noise. In a simulation, that noise follows from the seed and can be subtracted, so this "
    "model is not private",
    "train at real sites, which draw secret noise",
)


class Process(Protocol):
    """A session, or the process of a script."""

    ranks: Ranks
    findings: Report


@contextmanager
def own_randomness(
    session: Process, job: Job, purpose: str, *, numpy_noise: bool = False, has_own_generators: bool = False
) -> Generator[None]:
    """Give the block secret random numbers if the job has a secret. Without one, warn if the block adds privacy noise.

    Args:
        session: This rank's session.
        job: The job. If it is repeated, so are the numbers.
        purpose: Names the call within the job, so that no two calls share numbers.
        numpy_noise: Whether the block is known to draw privacy noise from NumPy. Opacus' noise is noticed here.
        has_own_generators: Whether Opacus has secret ones, so that a seed does no harm.

    Raises:
        OperatorError: The job has a secret, but the block draws privacy noise from a seed of its own.
    """
    if not job.secret:
        with _watching_opacus() as opacus:
            yield
        if numpy_noise or opacus.has_stepped:
            session.findings.add(NOISE_IS_SIMULATED)
        return

    key = hmac.digest(bytes.fromhex(job.secret), f"{purpose} on rank {session.ranks.rank}".encode(), "sha256")
    with secretly_seeded(key, session.ranks.device) as was_reseeded, _watching_opacus() as opacus:
        yield
        for library, drew_noise in (("torch", opacus.has_stepped and not has_own_generators), ("numpy", numpy_noise)):
            if drew_noise and was_reseeded(library):
                raise _seeded_noise(library)


def _seeded_noise(library: str) -> OperatorError:
    return OperatorError(
        f"the task sets the seed of {library}'s global generator, and then draws privacy noise from it. Whoever knows "
        "that seed could subtract the noise, so this site sends nothing: remove the call that sets it"
    ).without_data()


def own_seed(session: Session, job: Job, purpose: str) -> int:
    """Return the seed for the generators that a custom loop creates. It reveals nothing about the global ones."""
    base = f"{job.secret} {purpose}" if job.secret else job.seed
    # Only ranks that have the same layers and examples get the same seed.
    return derive_seed("job", base, job.round, job.client, session.mesh.seed_index)


class _OpacusWatch:
    """Notices a step of Opacus' optimizers, which sum the clipped gradients in an attribute of each parameter."""

    has_stepped = False

    def before_step(self, optimizer: Optimizer, *_: Any) -> None:
        parameters = optimizer.param_groups[0]["params"]
        self.has_stepped |= any(hasattr(parameter, "summed_grad") for parameter in parameters)


@contextmanager
def _watching_opacus() -> Generator[_OpacusWatch]:
    watch = _OpacusWatch()
    with register_optimizer_step_pre_hook(watch.before_step):
        yield watch
