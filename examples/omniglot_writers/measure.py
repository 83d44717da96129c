"""Writers alone, pooled, federated, and federated with fine-tuning: a table, and accuracy by round.

python examples/omniglot_writers/measure.py curves.svg [--data omniglot_small.npz] [--label alphabet] [--seeds 3]
    [--rounds 20] [--unseen 5]
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from task import Drawings, federation, find_drawings, together
from torch import set_num_threads

from murmur.protocol.recipe import Recipe, load_recipe
from murmur.simulation import CentralTest, simulate
from murmur.simulation.measuring import measure_version
from murmur.web.curves import curves
from murmur.web.svg import Point, Series

RECIPE = Path(__file__).parent / "recipe.toml"
TUNING = {"epochs": 5, "batch_size": 10, "lr": 0.02}  # fine-tuning of the federated model
INKS = {"pooled": "c", "federated": "a"}
METHODS = "alone", "pooled", "federated", "federated, then tuned"
Curve = dict[int, float]
Found = dict[str, tuple[float, float]]  # accuracy on test drawings of participants and of unseen writers


def one_seed(writers: Sequence[Drawings], unseen: int, recipe: Recipe) -> tuple[Found, dict[str, Curve]]:
    """The table for one selection of unseen writers, and the curves of pooled and federated training."""
    order = np.random.default_rng(recipe.seed).permutation(len(writers)).tolist()
    apart, present = [writers[i] for i in order[:unseen]], [writers[i] for i in order[unseen:]]
    alone = recipe.model_copy(
        update={"rounds": 1, "train": recipe.train.model_copy(update={"epochs": recipe.rounds * recipe.train.epochs})}
    )
    tuning = alone.model_copy(update={"train": recipe.train.model_copy(update=TUNING)})
    test = CentralTest(task=together(apart))
    pooled = simulate([together(present)], recipe, test=test)
    federated = simulate(present, recipe, test=test)
    found = {
        "alone": (own(present, alone), own(apart, alone)),
        "pooled": (accuracy(present, pooled.model), accuracy(apart, pooled.model)),
        "federated": (accuracy(present, federated.model), accuracy(apart, federated.model)),
        "federated, then tuned": (own(present, tuning, federated.model), own(apart, tuning, federated.model)),
    }
    drawn = {"pooled": pooled, "federated": federated}
    return found, {name: {n: m["accuracy"] for n, m in history.tests.items()} for name, history in drawn.items()}


def accuracy(writers: Sequence[Drawings], model: Path) -> float:
    """Accuracy of one model on the test drawings of these writers."""
    return measure_version(together(writers), model)["accuracy"]


def own(writers: Sequence[Drawings], recipe: Recipe, start: Path | None = None) -> float:
    """Mean accuracy of each writer's own model, trained on its drawings alone or fine-tuned from `start`."""
    begun = [Drawings(w.path, w.label, w.rows, start) for w in writers]
    return float(np.mean([simulate([w], recipe).final["accuracy"] for w in begun]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("picture", type=Path)
    parser.add_argument("--data", default="")
    parser.add_argument("--label", choices=["alphabet", "character"], default="alphabet")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--unseen", type=int, default=5, help="writers that do not take part in training")
    args = parser.parse_args()
    path = find_drawings(args.data)
    changes = {} if args.rounds is None else {"rounds": args.rounds}
    tables: list[Found] = []
    drawn: list[dict[str, Curve]] = []
    for seed in range(args.seeds):
        writers = [*federation(path, args.label, seed).values()]
        found, seen = one_seed(writers, args.unseen, load_recipe(RECIPE, **changes, seed=seed))
        tables.append(found)
        drawn.append(seen)
    sys.stdout.write(f"| {args.label} | participants | {args.unseen} others |\n|---|---|---|\n")
    for method in METHODS:
        of_seeds = np.array([table[method] for table in tables])
        cells = [f"{mean:.1%} ± {sd:.1%}" for mean, sd in zip(of_seeds.mean(0), of_seeds.std(0), strict=True)]
        sys.stdout.write(f"| {method} | {cells[0]} | {cells[1]} |\n")
    title = f"Accuracy by round on drawings of writers who did not take part ({args.label})"
    series: list[Series] = []
    for name, ink in INKS.items():
        points = [Point(x=n, y=float(np.mean([d[name][n] for d in drawn]))) for n in drawn[0][name]]
        series.append(Series(name=name, points=points, ink=ink))
    args.picture.write_text(curves(title, {"": series}, x_label="round"))


if __name__ == "__main__":
    set_num_threads(1)
    main()
