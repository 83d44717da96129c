"""FedAvg and FedProx with 0, 50 and 90 % stragglers on the four synthetic data sets: curves and a table.

python examples/fedprox_synthetic/curves.py picture.svg [--rounds 200] [--seed 0] [--data "(1, 1)"]
    [--stragglers 0.9]

The table has each method's loss on all training samples and its accuracy on all test samples after the last round.
The picture shows the losses, with one row of charts per share of stragglers.
"""

import argparse
import itertools
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from task import federation, together
from torch import set_num_threads

from murmur.protocol.recipe import load_recipe
from murmur.simulation import simulate
from murmur.simulation.measuring import measure
from murmur.web.curves import curves
from murmur.web.svg import Point, Series

RECIPE = Path(__file__).parent / "recipe.toml"
DATA: dict[str, dict[str, Any]] = {
    "iid": {"iid": True},
    "(0, 0)": {"alpha": 0.0, "beta": 0.0},
    "(0.5, 0.5)": {"alpha": 0.5, "beta": 0.5},
    "(1, 1)": {"alpha": 1.0, "beta": 1.0},
}
STRAGGLERS = 0.0, 0.5, 0.9
KEEPS = "FedProx, μ = 0"  # like FedAvg, but keeps the updates of stragglers
METHODS: dict[str, tuple[str, dict[str, Any]]] = {  # colour of the curve, and changes to the recipe
    "FedAvg": ("c", {"strategy__name": "fedavg", "strategy__mu": 0.0}),
    KEEPS: ("b", {"strategy__mu": 0.0}),
    "FedProx, μ = 1": ("a", {"strategy__mu": 1.0}),
}
Curve = dict[int, dict[str, float]]


def curve(options: dict[str, Any], stragglers: float, method: str, rounds: int, seed: int = 0) -> Curve:
    """Loss on the training samples and accuracy on the test samples of all devices, after each round."""
    devices = federation(**options, seed=seed)
    whole, recipe = together(devices), load_recipe(RECIPE, **METHODS[method][1], rounds=rounds, seed=seed)
    with TemporaryDirectory() as folder:
        simulate(devices, recipe, world={"stragglers": stragglers}, folder=folder)
        trained = measure(whole, folder, split="train", metrics=("loss",))
        tested = measure(whole, folder, metrics=("accuracy",))
    return {n: trained[n] | tested[n] for n in trained}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("picture", type=Path)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--data", nargs="+", choices=list(DATA), default=list(DATA))
    parser.add_argument("--stragglers", nargs="+", type=float, default=STRAGGLERS)
    args = parser.parse_args()
    panels: dict[str, list[Series]] = {}
    columns = "data", "stragglers", *METHODS
    sys.stdout.write(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|\n")
    for stragglers, name in itertools.product(args.stragglers, args.data):
        cells, lines = [name, f"{stragglers:.0%}"], list[Series]()
        for method, (ink, _) in METHODS.items():
            if not stragglers and method == KEEPS:
                cells.append("as FedAvg")
                continue
            found = curve(DATA[name], stragglers, method, args.rounds, args.seed)
            lines.append(Series(name=method, points=[Point(x=n, y=at["loss"]) for n, at in found.items()], ink=ink))
            cells.append("{loss:.3f}, {accuracy:.1%}".format_map(found[args.rounds]))
        sys.stdout.write(f"| {' | '.join(cells)} |\n")
        sys.stdout.flush()
        panels[f"{name}, {stragglers:.0%} stragglers"] = lines
        title = "Training loss of all devices by round"
        args.picture.write_text(curves(title, panels, x_label="", columns=len(args.data), width=960))


if __name__ == "__main__":
    set_num_threads(1)
    main()
