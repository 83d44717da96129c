"""How `--partition` divides a script's training data, as in "dirichlet:0.3"."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from .errors import OperatorError
from .task_references import PARTITION_OPTION

# Each method with the default of its number: alpha, the shards of a client, sigma, or the share that is mixed.
DEFAULTS = {"iid": 0.0, "dirichlet": 0.5, "shards": 2.0, "quantity": 1.0, "feature": 0.0}


class Partitioning(NamedTuple):
    method: str = "iid"
    number: float = 0.0

    @staticmethod
    def parse(text: str) -> Partitioning:
        """Raises OperatorError for an unknown method."""
        method, _, number = (part.strip() for part in text.lower().partition(":"))
        try:
            default = DEFAULTS[method]
            return RANDOM if method == RANDOM.method else Partitioning(method, float(number or default))
        except KeyError, ValueError:
            raise OperatorError(
                f"{text!r} is not a partition: write iid, dirichlet:0.5, shards:2, quantity:1 or feature"
            ) from None


RANDOM = Partitioning()


def with_partition(options: Mapping[str, Any], partition: str) -> dict[str, Any]:
    """Return a script's options with a partition, if there is one. Raises OperatorError as `parse` does."""
    is_random = not partition or Partitioning.parse(partition) == RANDOM
    return {**options} if is_random else {**options, PARTITION_OPTION: partition}
