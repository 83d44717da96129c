"""The quartiles of spacing, size and intensity of all sites' scans, from one masked sum of histograms.

Sites have the task `volumes` with `describe`. Each person counts once, and no version has the histograms.
"""

from collections.abc import Mapping

import torch

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_PEOPLE, MIN_SITES, MOST_MIN_PEOPLE

# N = people, F = figures: spacing and size along three axes, then the lowest and highest intensity of each channel

# The histograms have cells of 0.5 % from 0.001 to 240,000, on each side of 0. A value's cell is
# asinh(value / UNIT) / WIDTH, rounded, from -SIDE to SIDE.
UNIT = 0.001
WIDTH = 0.005
SIDE = 4000
CELLS = 2 * SIDE + 1
MOST = 2.0**26  # people at a site


class Scans(Algorithm):
    """The algorithm that describes the sites' scans. The last version has `quartiles` (F, 3) and `people`."""

    channels: int = 1
    weighting = "sum"

    def ask(self, server: Server) -> Ask | None:
        return None if "quartiles" in server.model else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        figures = 6 + 2 * self.channels
        shapes = {
            "cells": (figures, CELLS),
            "spread": (figures,),  # the people with each figure, counting at most `ENOUGH_PEOPLE`
            "limits": (MOST_MIN_PEOPLE + 1,),  # 1 at the index of the site's `min_people`
        }
        return {name: Sent(shape, MOST) for name, shape in shapes.items()}

    def work(self, site: Site) -> Tensors:
        """Return a site's histogram of each figure, and what the server needs to check that there are enough people."""
        # The task's data has one row of figures for each person. A figure that is not known is NaN.
        values_NF = site.tensors()[0].double()
        declared = self.sends(Tensors())
        if values_NF.shape[1:] != declared["spread"].shape:
            raise OperatorError("murmur images describe needs the task volumes at this site").without_data()

        cell_NF = (torch.asinh(values_NF / UNIT) / WIDTH).round()
        if (cell_NF.abs() > SIDE).any():
            raise OperatorError("a spacing, size or intensity is above 240,000: check the units").without_data()

        histograms: list[torch.Tensor] = []
        for cell_N in cell_NF.T:
            known_cells = cell_N[~cell_N.isnan()].long()
            histograms.append((known_cells + SIDE).bincount(minlength=CELLS))
        cells = torch.stack(histograms)

        capped_people = cells.sum(1).clamp(max=ENOUGH_PEOPLE)
        limits = torch.arange(MOST_MIN_PEOPLE + 1) == site.state.get("min_people", MIN_PEOPLE)
        return Tensors(cells=cells.double(), spread=capped_people.double(), limits=limits.double())

    def step(self, server: Server, mean: Tensors) -> None:
        """Replace the model by the quartiles, or raise OperatorError if a figure has too few sites or people."""
        # Despite its name, `mean` is the sum over the sites, because the weighting is "sum".
        cumulative = mean["cells"].cumsum(1)
        people_F = cumulative[:, -1]
        limit = int(mean["limits"].nonzero().max())
        needed = 4 * limit  # so that each quarter has the minimum cell size
        too_few_sites = (mean["spread"] < MIN_SITES * ENOUGH_PEOPLE).any()
        if too_few_sites or (people_F < needed).any():
            # "Masks" are the scans' segmentations, under which intensities are measured.
            raise OperatorError(
                f"quartiles need {MIN_SITES} sites with masks of {ENOUGH_PEOPLE} people in their training data, and "
                f"{needed} people in all: add cases, or write the plan yourself (docs/images.md)"
            )

        ranks_F3 = people_F[:, None] * torch.tensor([0.25, 0.5, 0.75])
        cell_F3 = torch.searchsorted(cumulative, ranks_F3) - SIDE
        server.model = Tensors(quartiles=UNIT * torch.sinh(cell_F3.double() * WIDTH), people=people_F[0])
