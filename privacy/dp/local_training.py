"""The privacy cost of a training with DP-SGD, which sites and simulations count alike."""

from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.training import Train

from .accounting import PrivacyEvent

ASSUMPTIONS = (
    "an example is one row of the task's training data: of a person with several rows, each is covered by itself",
    "the number of examples, error texts, and metrics where [policy] share_metrics allows them, are not covered",
    "noise is AES-256-CTR through Box and Muller in float64, or in a script that of Opacus from a secret generator, "
    "added once a step; no defence against attacks on its rounding",
)


def training_event(train: Train, dp: Dp, examples: int) -> PrivacyEvent:
    """Return the privacy cost of one training with DP-SGD on this many examples.

    Each step samples every example independently and adds Gaussian noise (Abadi et al. 2016, "Deep Learning with
    Differential Privacy"). `engine.data.batches.PoissonSchedule` takes exactly these steps.
    """
    return PrivacyEvent(
        noise_multiplier=dp.noise_multiplier,
        sampling="poisson",
        rate=min(1.0, train.batch_size / examples),
        count=train.steps_over(examples),
    )
