"""Ordinary scripts in masked simulations, beside the same scripts on the pooled data and at each site alone.

A gap is the pooled model's score minus another's, in points. Trials that the file of results has are not repeated.
"""

import argparse
import json
import logging
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import Any

import torch

from .summary import draw, print_tables
from .trial import trial
from .workloads import WORKLOADS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--workloads", nargs="*", choices=WORKLOADS, default=[*WORKLOADS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[10, 11, 12], help="the method was chosen with 0 and 1")
    parser.add_argument("--results", type=Path, default=Path("pooled.jsonl"))
    parser.add_argument("--figure", type=Path, help="an SVG file to write")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("murmur").addHandler(logging.FileHandler(arguments.results.with_suffix(".log")))

    finished_trials = {tuple(result["trial"]) for result in _read(arguments.results)}
    for name in arguments.workloads:
        read_data = cache(partial(WORKLOADS[name].read, arguments.data))
        for division, seed in product(WORKLOADS[name].divisions, map(int, arguments.seeds)):
            if (name, division, seed) not in finished_trials:
                result = {"trial": (name, division, seed), **trial(name, read_data(), division, seed)}
                with arguments.results.open("a") as file:
                    print(json.dumps(result), file=file)

    print_tables(_read(arguments.results))
    if arguments.figure:
        arguments.figure.write_text(draw(_read(arguments.results)))


def _read(file: Path) -> list[dict[str, Any]]:
    return [*map(json.loads, file.read_text().splitlines())] if file.exists() else []


if __name__ == "__main__":
    main()
