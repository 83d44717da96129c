"""The quartiles of spacing, size and intensity of all sites' scans, from one masked sum of histograms.

Sites have the task `volumes` with `describe`. Each person counts once, and no version has the histograms.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES, MIN_PEOPLE, MOST_MIN_PEOPLE

# N = people, F = figures: spacing and size along three axes, then the lowest and highest intensity of each channel

UNIT, WIDTH, SIDE = 0.001, 0.005, 4000  # cells of 0.5 % from 0.001 to 240,000, on each side of 0
MOST = 2.0**26  # people at a site


class Scans(Algorithm):
    """The last version has `quartiles` (F, 3) and `people`."""

    channels: int = 1
    weighting = "sum"

    def ask(self, server: Server) -> Ask | None:
        return None if "quartiles" in server.model else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        figures = 6 + 2 * self.channels
        shapes = {"cells": (figures, 2 * SIDE + 1), "spread": (figures,), "limits": (MOST_MIN_PEOPLE + 1,)}
        return {name: Sent(shape, MOST) for name, shape in shapes.items()}

    def work(self, site: Site) -> Tensors:
        values_NF = site.tensors()[0].double().cpu()
        declared = self.sends(Tensors())
        if values_NF.shape[1:] != declared["spread"].shape:
            raise OperatorError("murmur images describe needs the task volumes at this site").without_data()
        cell_NF = (torch.asinh(values_NF / UNIT) / WIDTH).round()
        if (cell_NF.abs() > SIDE).any():
            raise OperatorError("a spacing, size or intensity is above 240,000: check the units").without_data()
        cells = torch.stack([(c[~c.isnan()].long() + SIDE).bincount(minlength=2 * SIDE + 1) for c in cell_NF.T])
        limits = torch.arange(MOST_MIN_PEOPLE + 1) == site.state.get("min_people", MIN_PEOPLE)
        return Tensors(
            cells=cells.double(), spread=cells.sum(1).clamp(max=ENOUGH_PEOPLE).double(), limits=limits.double()
        )

    def step(self, server: Server, mean: Tensors) -> None:
        below = mean["cells"].cumsum(1)
        needed = 4 * int(mean["limits"].nonzero().max())
        if (mean["spread"] < FEWEST_SITES * ENOUGH_PEOPLE).any() or (below[:, -1] < needed).any():
            raise OperatorError(
                f"quartiles need {FEWEST_SITES} sites with masks of {ENOUGH_PEOPLE} people in their training data, and "
                f"{needed} people in all: add cases, or write the plan yourself (docs/images.md)"
            )
        cell_F3 = torch.searchsorted(below, below[:, -1:] * torch.tensor([0.25, 0.5, 0.75]))
        server.model = Tensors(quartiles=UNIT * torch.sinh((cell_F3 - SIDE).double() * WIDTH), people=below[0, -1])
