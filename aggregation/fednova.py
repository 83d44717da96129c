"""FedNova at the server: sites send their updates per step, so the model moves by the mean times their mean steps.

Source: Wang et al. 2020, "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization",
section 4, arXiv:2007.07481.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from murmur.protocol.errors import BadUpdate
from murmur.protocol.tensors import Layout


def multiply_by_steps(mean: Mapping[str, np.ndarray[Any, Any]], layout: Layout, steps: tuple[float, float]) -> None:
    """Scale the parameters of a mean in place. Without any step, as when fp16 overflows in each, they become zero.

    Args:
        mean: All or some of the mean's tensors, or pieces of them, by name.
        layout: The version's layout.
        steps: The sums over the clients of weight * effective steps, and of weight.

    Raises:
        BadUpdate: The clients did not report their steps.
    """
    weighted_steps, weight = steps
    if not (weighted_steps >= 0 and weight > 0):
        raise BadUpdate(f"the clients took {weighted_steps:g} effective steps together: their updates cannot be scaled")

    for name, values in mean.items():
        if values.dtype.kind == "f" and name not in layout.buffers:
            values[...] *= weighted_steps / weight
