"""Gives a script the same random weights at all sites, also if it has drawn random numbers for its data before.

`random_split` draws one for each row, so the model after it would differ between sites of different sizes.
"""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook


class FirstWeights:
    """Sets torch back to the script's own seed when the script creates its first parameter.

    Attributes:
        has_reseeded: Whether that has changed anything. The script's later draws then differ from those of other
            starts, so this start must not train.
    """

    def __init__(self) -> None:
        self.has_reseeded = False
        self._has_parameter = False

    def watch(self, until: ExitStack) -> None:
        until.enter_context(register_module_parameter_registration_hook(self._reseed))

    def _reseed(self, *_: object) -> None:
        if self._has_parameter:
            return
        self._has_parameter = True
        state = torch.get_rng_state()
        torch.manual_seed(torch.initial_seed())
        self.has_reseeded = not torch.get_rng_state().equal(state)
