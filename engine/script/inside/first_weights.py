"""Gives a script the same random weights at all sites, also if it has drawn random numbers for its data before.

`random_split` draws one for each row, so the model after it would differ between sites of different sizes.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.overrides import TorchFunctionMode


class FirstWeights(TorchFunctionMode):
    """Sets torch back to the script's own seed when the script creates its first parameter.

    Attributes:
        has_other_draws: Whether that has changed more than weights, which are drawn in place. The script may then
            have split its data otherwise than its other starts do, so this start must not train.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_other_draws = False
        self._has_parameter = False
        self._has_reseeded = False

    def watch(self, until: ExitStack) -> None:
        until.enter_context(register_module_parameter_registration_hook(self._reseed))
        until.enter_context(self)

    def __torch_function__(
        self, function: Callable[..., Any], _types: object, arguments: Any = (), options: Any = None
    ) -> Any:
        is_in_place = getattr(function, "__name__", "").endswith("_")
        if not self._has_reseeded or self.has_other_draws or is_in_place:
            return function(*arguments, **options or {})

        state = torch.get_rng_state()
        result = function(*arguments, **options or {})
        self.has_other_draws = not torch.get_rng_state().equal(state)
        return result

    def _reseed(self, *_: object) -> None:
        if self._has_parameter:
            return
        self._has_parameter = True
        state = torch.get_rng_state()
        torch.manual_seed(torch.initial_seed())
        self._has_reseeded = not torch.get_rng_state().equal(state)
