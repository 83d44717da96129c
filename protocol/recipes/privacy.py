"""The tables of a recipe that protect the clients' updates: [secure] and [dp]."""

from collections.abc import Mapping
from typing import Any, Literal

from pydantic import Field

from ..thresholds import CORRUPT, MaskGraph, holders, mask_graph, min_remaining_clients
from .base import Section

RINGS = (16, 24, 32)  # the possible bits of an element of a masked update
ROUNDING = 0.01  # rounding error relative to a tensor's mean change; a warning is logged above it
ROUNDING_IN = "rounding."  # prefix of a round's fact that names the tensor with the largest error, if it is above that
LEAST_BITS = 8  # minimum per value, including the sign; with fewer, the rounding is as large as the update
SMALLEST_SUM = 3  # in a sum of two, each client could compute the other's update; and a median needs three groups


def coarse_tensors(facts: Mapping[str, Any]) -> str:
    """Return the names of the tensors with the largest rounding errors in a round's facts; empty if all are small."""
    return ", ".join(key.removeprefix(ROUNDING_IN) for key in facts if key.startswith(ROUNDING_IN))


def ring_room(n: int, ring_bits: int) -> int:
    """Return the bits that one value may have, including the sign, so that the sum of n fits into the ring."""
    return ring_bits - n.bit_length()


class Secure(Section):
    """Secure aggregation: the coordinator sees only the sum of the updates."""

    on: bool = Field(default=True, description="Mask updates; false: the coordinator sees each site's update")
    threshold: int = Field(
        default=0,
        ge=0,
        le=100_000,
        description="Shares needed to unmask the sum; 0: chosen automatically, about two thirds",
    )
    clip_value: float = Field(
        default=8.0, gt=0, le=1e6, description="Range of an update's values; it widens if they need more"
    )
    ring_bits: Literal[16, 24, 32] = Field(
        default=32,
        description="Bits per value in transfer; below 32, clip_value and strategy.max_weight must be close to "
        "real values",
    )
    auto_bits: bool = Field(
        default=True,
        description="Send large models in 16 bits or fewer where that is precise enough; false: always ring_bits",
    )
    degree: int = Field(
        default=0,
        ge=0,
        le=10_000,
        multiple_of=2,
        description="Minimum number of sites that each shares masks with; up to 50 sites, it is always all",
    )
    corrupt: float = Field(
        default=CORRUPT,
        ge=0,
        lt=0.5,
        description="Share of more than 50 sites that may collude with the coordinator; less counts as 0.1",
    )
    dropout: float = Field(default=0.1, ge=0, lt=0.5, description="Share of more than 50 sites that may drop out")
    groups: int = Field(
        default=0,
        ge=0,
        le=10_000,
        description="Number of groups summed separately, so that strategy.combine can combine their means; 0: one sum",
    )

    def graph(self, n: int, *, spare: float = 0.0) -> MaskGraph:
        """Return the number of neighbours and the threshold of a round.

        Sites refuse a graph that is too sparse, so `degree` and `corrupt` can only strengthen it. A `threshold` without
        a `degree` asks for the complete graph.

        Args:
            n: The number of clients.
            spare: The share of them that the round does not wait for. They count as dropouts.
        """
        if self.threshold and holders(n, self.degree) == n:
            return MaskGraph(0, self.threshold)

        corrupt = max(self.corrupt, CORRUPT)
        dropout = max(self.dropout, spare)
        graph = mask_graph(n, corrupt, dropout, min_degree=self.degree or 2)
        threshold = max(graph.threshold, self.threshold)

        # The recipe may have chosen its own graph so that a round can close early. A complete one allows that too.
        awaited = round(n * (1 - spare))
        needed = min_remaining_clients(n, graph.degree, threshold, min_clients=0)
        if self.has_own_graph and max(n // 2 + 1, self.threshold) <= awaited < needed:
            return MaskGraph(0, awaited)
        return MaskGraph(graph.degree, threshold)

    @property
    def has_own_graph(self) -> bool:
        """Whether the settings may ask for a sparser graph of masks than sites accept."""
        return bool(self.degree) or self.corrupt < CORRUPT

    @property
    def min_groups(self) -> int:
        """The minimum number of groups for a round: more than half of them, and at least three, for a median."""
        return max(SMALLEST_SUM, self.groups // 2 + 1)


class Dp(Section):
    """Differential privacy: limits what the model reveals about one site or one example."""

    mode: Literal["off", "central", "distributed", "local"] = Field(
        default="off",
        description="central: the coordinator adds noise; distributed: each site adds a part; local: DP-SGD at "
        "each site",
    )
    clip_norm: float = Field(
        default=1.0,
        ge=1e-6,
        le=1e6,
        description="L2 norm that a site's update is clipped to; in local mode, an example's gradient",
    )
    noise_multiplier: float = Field(
        default=1.0, ge=0, le=1e4, description="Standard deviation of the noise in the sum, in units of clip_norm"
    )
    delta: float = Field(default=1e-5, gt=0, lt=1, description="Delta for the reported epsilon")
    budget: float = Field(default=0.0, ge=0, description="The run ends before epsilon exceeds this; 0: no limit")
    colluders: int = Field(
        default=0, ge=0, le=100_000, description="distributed: sites that may leave out their part of the noise"
    )
    adaptive: bool = Field(
        default=False, description="Adapt clip_norm to the quantile `quantile` of the updates' norms"
    )
    quantile: float = Field(default=0.5, gt=0, lt=1, description="adaptive: share of updates that are not clipped")
    clip_lr: float = Field(default=0.2, gt=0, le=10, description="adaptive: learning rate of clip_norm")
    bit_noise: float = Field(
        default=0.0,
        ge=0,
        le=1e6,
        description="adaptive: noise in the number of unclipped updates; 0: a twentieth of cohort.size",
    )
    public_sample: bool = Field(
        default=False,
        description="The data with which you start the run is public, so murmur.shared may take its values from it",
    )
    replaces_app: bool = Field(
        default=False,
        description='Train even if a Flower app asks for more noise; writing mode = "off" sets this',
    )

    @property
    def of_clients(self) -> bool:
        """Whether a client's whole update is protected."""
        return self.mode in ("central", "distributed")

    @property
    def sum_noise_multiplier(self) -> float:
        """The noise multiplier of the sum: larger than noise_multiplier if the adaptive count uses part of the budget.

        Source: Andrew et al. 2021, "Differentially Private Learning with Adaptive Clipping", theorem 1,
        arXiv:1905.03871.
        """
        if not self.adaptive:
            return self.noise_multiplier
        return (self.noise_multiplier**-2 - (2 * self.bit_noise) ** -2) ** -0.5
