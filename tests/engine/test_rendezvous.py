"""Ranks meet in a store that outlives them, however their launchers count restarts."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import torch.distributed as dist

from murmur.engine.machine.launchers import LaunchedRank
from murmur.engine.processes.rendezvous import Rendezvous


@patch.dict(os.environ)
def test_each_start_has_its_own_keys_which_all_its_ranks_share():
    launchers_store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    address = {"host": "127.0.0.1", "port": launchers_store.port, "served": True}

    def count_self(rank: int) -> int:
        place = LaunchedRank(rank=rank, world=3, local=0, local_world=1, node=rank, nodes=3, start=str(rank), **address)
        rendezvous = Rendezvous(place)
        rendezvous.gather()
        return rendezvous.store.add("count", 1)

    with ThreadPoolExecutor(3) as threads:
        for _ in range(2):
            assert sorted(threads.map(count_self, range(3))) == [1, 2, 3]
