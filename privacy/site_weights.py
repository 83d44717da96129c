"""The settings that decide how much each site counts in a sum.

Two sums of the same updates with other weights can be subtracted like two sums over other sites. With sites of 200, 240
and 300 rows, a cap of 250 changes only the third site's weight, so the difference between the sums is its update.

Settings that scale all sites alike, such as the learning rate and the number of epochs, are not among these.
"""

from typing import NamedTuple

from murmur.protocol.messages import Assignment
from murmur.protocol.recipes.pace import LEAST_ROWS
from murmur.protocol.recipes.rounds import MAX_WEIGHT, NARROW_MAX_WEIGHT

FEW_BATCHES = 10  # in an epoch; with more, a last batch that is not full changes a site's share by at most a tenth


class SiteWeights(NamedTuple):
    """How a sum weighs its sites. Only `cap` applies to a statistic.

    Attributes:
        cap: The largest weight; 1 if all sites count the same.
        has_equal_steps: Whether a site's update does not grow with its number of rows.
        algorithm: The name of an installed algorithm that runs at the sites, and may scale them as it likes.
        clip_value: The narrowest range of an update. With many of them, sums would find one site's largest value.
        batch_size: The examples of a step.
        drops_last: Whether an epoch's last batch is left out if it is not full.
        has_short_round: Whether it is the first of an epoch's rounds, in which only small sites train on all rows.
    """

    cap: int
    has_equal_steps: bool = False
    algorithm: str = ""
    clip_value: float = 0.0
    batch_size: int = 0
    drops_last: bool = False
    has_short_round: bool = False

    @staticmethod
    def of(assignment: Assignment) -> SiteWeights:
        cap = 1 if assignment.weighting == "uniform" else assignment.max_weight
        custom = assignment.custom
        if custom and custom.is_statistic:
            return SiteWeights(cap)

        train = assignment.train
        return SiteWeights(
            cap,
            has_equal_steps=bool(train.steps) or assignment.method.divides_by_steps,
            algorithm=custom.name if custom else "",
            clip_value=assignment.secure.clip_value if assignment.secure else 0.0,
            batch_size=train.batch_size,
            drops_last=train.drop_last,
            has_short_round=assignment.round == 1 and assignment.run_timetable.rounds_per_epoch > 1,
        )

    def changed_setting(self, earlier: SiteWeights, examples: int | None = None) -> str:
        """Return the setting by which these weights differ from earlier ones, or "" if they are the same.

        Three differences depend on a site's number of `examples`, and don't count if that is unknown. Only a very large
        site notices which default cap applies, and only a large one a short round. Only a small one notices the batch
        size: with 200, 240 and 300 rows, batches of 256 give the sites 1, 1 and 2 steps, and batches of 512 give each
        of them one.
        """
        caps = {self.cap, earlier.cap}
        is_default_cap = caps <= {MAX_WEIGHT, NARROW_MAX_WEIGHT} and (examples or 0) <= NARROW_MAX_WEIGHT
        if len(caps) > 1 and not is_default_cap:
            return "strategy.weighting" if 1 in caps else "strategy.max_weight"
        if self.algorithm != earlier.algorithm:
            return "strategy.name"
        if self.has_equal_steps != earlier.has_equal_steps:
            return "strategy.name or train.steps"
        if self.has_short_round != earlier.has_short_round and (examples or 0) >= 2 * LEAST_ROWS:
            return "strategy.name or rounds"
        if self.clip_value != earlier.clip_value:
            return "secure.clip_value"

        largest_batch = max(self.batch_size, earlier.batch_size)
        if self.has_equal_steps or examples is None or examples >= FEW_BATCHES * largest_batch:
            return ""
        if self.batch_size != earlier.batch_size:
            return "train.batch_size"
        return "train.drop_last" if self.drops_last != earlier.drops_last else ""
