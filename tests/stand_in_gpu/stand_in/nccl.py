"""The backend "nccl": a second gloo, which torch registers only for the device. collectives.h passes it the tensors."""

from datetime import timedelta
from types import SimpleNamespace

import torch
from torch.distributed import Store, distributed_c10d


class ProcessGroupNccl(distributed_c10d.ProcessGroupGloo):
    Options = SimpleNamespace

    def __init__(self, store: Store, rank: int, size: int, options: SimpleNamespace, device: torch.device) -> None:
        super().__init__(store, rank, size, options._timeout)


def install() -> None:
    distributed_c10d.ProcessGroupNCCL = ProcessGroupNccl
    distributed_c10d.ProcessGroupNCCL2 = ProcessGroupNccl
    distributed_c10d._NCCL_AVAILABLE = True
    distributed_c10d.default_pg_nccl_timeout = timedelta(minutes=10)
    torch.cuda.nccl.version = lambda: (0, 0, 0)
