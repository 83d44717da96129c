"""The least that a round of restarted clients takes: python floor.py DATA NETWORK ROUNDS CLIENTS COHORT

Each client is a bare fork that trains. One more measures. No weights are exchanged. It writes `rounds.json`.
"""

# pyright: basic, reportMissingImports=false

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
import work
from torch.utils.data import DataLoader, Subset

from murmur.protocol.system.forks import freeze_objects, use_huge_pages


def main(data: str, network: str, rounds: int, clients: int, cohort: int) -> None:
    def train(client: int) -> None:
        model = work.network(network)
        loader = DataLoader(Subset(whole, range(client, len(whole), clients)), work.BATCH_SIZE, shuffle=True)
        work.train_epoch(model, loader, torch.optim.SGD(model.parameters(), work.RATE))

    torch.set_num_threads(1)
    whole = work.images(data, "train")
    work.images(data, "test")
    train(0)  # imports what a training needs
    freeze_objects()
    use_huge_pages()

    seconds: list[float] = []
    for _ in range(rounds):
        began = time.monotonic()
        for job in range(cohort + 1):
            if job >= (os.process_cpu_count() or 1):
                os.wait()
            if not os.fork():
                if job:
                    train(job)
                else:
                    work.accuracy(work.network(network), data)
                os._exit(0)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        seconds.append(time.monotonic() - began)
    Path("rounds.json").write_text(json.dumps(seconds))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))
