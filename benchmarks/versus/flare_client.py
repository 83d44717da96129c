"""The workload with NVIDIA FLARE's Client API."""

# pyright: basic, reportArgumentType=false, reportMissingImports=false

import os
import time
from importlib import import_module
from pathlib import Path

import numpy as np
import nvflare.client as flare
import torch

FOLDER = Path(os.environ["BENCH_FOLDER"])
WORKLOAD = os.environ.get("BENCH_WORKLOAD", "work")  # a module in this folder
SAVES_ALL = WORKLOAD != "work"  # whose large versions would take too long to write
work = import_module(WORKLOAD)


class First(torch.nn.Sequential):
    def __init__(self):
        super().__init__(*work.net())
        arrays = map(torch.from_numpy, np.load(FOLDER / "first.npz").values())
        self.load_state_dict(dict(zip(self.state_dict(), arrays, strict=True)))


def main():
    flare.init()
    site = int(flare.get_site_name().removeprefix("site-"))
    while flare.is_running():
        received = flare.receive()
        at = time.time()
        names = sorted(received.params, key=lambda name: (int(name.split(".")[0]), name.endswith("bias")))
        arrays = [np.asarray(received.params[name]) for name in names]
        if site == 0 and received.current_round:
            if SAVES_ALL or received.current_round == int(os.environ["BENCH_ROUNDS"]):
                np.savez(FOLDER / f"version{received.current_round}.npz", *arrays)
            with (FOLDER / "marks").open("a") as file:
                file.write(f"{at}\n")  # FLARE replaces print
        arrays = work.trained(arrays, site, received.current_round + 1)
        trained = dict(zip(names, map(torch.from_numpy, arrays), strict=True))
        flare.send(flare.FLModel(params=trained, meta={"NUM_STEPS_CURRENT_ROUND": work.examples(site)}))  # its weight


if __name__ == "__main__":
    main()
