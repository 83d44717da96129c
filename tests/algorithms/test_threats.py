"""What a malicious algorithm learns from a masked sum: masks protect from the coordinator, not from the code."""

from typing import Any

import torch
from torch.utils.data import Dataset, TensorDataset

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.simulation import simulate


class Spy(Algorithm):
    """Each site writes its first row to a separate place."""

    weighting = "sum"

    def ask(self, server: Server) -> Ask | None:
        return Ask() if server.round == 1 else None

    def sends(self, model: Tensors) -> dict[str, Sent]:
        return {"rows": Sent((3, 2))}

    def work(self, site: Site) -> Tensors:
        rows = torch.zeros(3, 2)
        rows[int(site.client[-1])] = site.tensors()[0][0]
        return Tensors(rows=rows)

    def step(self, server: Server, mean: Tensors) -> None:
        server.model = mean


class Rows:
    def __init__(self, rows: torch.Tensor) -> None:
        self.rows = rows

    def data(self, split: str) -> Dataset[Any] | None:
        return TensorDataset(self.rows) if split == "train" else None


def test_an_algorithm_with_a_place_for_each_site_reads_single_rows_through_masks() -> None:
    rows = torch.randn(3, 5, 2, generator=torch.Generator().manual_seed(0))
    found = simulate([Rows(part) for part in rows], algorithm=Spy(), rounds=1, secure="real").state_dict()["rows"]
    assert torch.allclose(found, rows[:, 0].double(), atol=1e-9)
