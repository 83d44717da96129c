"""Rounds to a target accuracy, by C, E, B and the division of the images.

python examples/mcmahan/rounds_to.py [--data fashion_mnist.npz] [--network 2nn] [--target 0.8] [--clients 10]
    [--epochs 1] [--batch 10 600] [--split iid shards] [--lr 0.1] [--rounds 300] [--every 1] [--threads 1]
"""

import argparse
import itertools
import sys
import time
from contextlib import suppress
from pathlib import Path

from task import Images, all_images, federation, find_images
from torch import set_num_threads

from murmur.protocol.recipe import Recipe, load_recipe
from murmur.simulation import CentralTest, Round, simulate
from murmur.simulation.measuring import rounds_to

RECIPE = Path(__file__).parent / "recipe.toml"


class Reached(Exception):
    """Ends the simulation when the target is reached."""


def accuracies(clients: list[Images], whole: Images, recipe: Recipe, *, target: float, every: int) -> dict[int, float]:
    """Accuracy on all test images of every `every`-th version, until one reaches the target or the rounds end."""
    found: dict[int, float] = {}

    def look(done: Round) -> None:
        if done.tested:
            right, count = done.tested["accuracy"]
            found[done.n] = right / count
            if found[done.n] >= target:
                raise Reached

    with suppress(Reached):
        simulate(clients, recipe, test=CentralTest(task=whole, every=every), on_round=look)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default="")
    parser.add_argument("--network", choices=["2nn", "cnn"], default="2nn")
    parser.add_argument("--target", type=float, nargs="+", default=[0.8], help="accuracies, one column each")
    parser.add_argument("--clients", type=int, nargs="+", default=[10], help="clients per round, of 100 (100 C)")
    parser.add_argument("--epochs", type=int, nargs="+", default=[1], help="E")
    parser.add_argument("--batch", type=int, nargs="+", default=[10, 600], help="B; 600 is all images of a client")
    parser.add_argument("--split", choices=["iid", "shards"], nargs="+", default=["iid", "shards"])
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--every", type=int, default=1, help="rounds between two measurements")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--threads", type=int, default=1, help="of torch; more than one helps with the CNN")
    args = parser.parse_args()
    set_num_threads(args.threads)
    path = find_images(args.data)
    whole = all_images(path, args.network)
    columns = "clients per round", "E", "B", "split", *(f"to {t:.0%}" for t in args.target), "best", "CPU seconds"
    sys.stdout.write(f"{args.network}\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|\n")
    for size, epochs, batch, split in itertools.product(args.clients, args.epochs, args.batch, args.split):
        recipe = load_recipe(
            RECIPE,
            rounds=args.rounds,
            seed=args.seed,
            cohort__size=size,
            train={"epochs": epochs, "batch_size": batch, "lr": args.lr},
        )
        clients = federation(data=path, network=args.network, split=split, seed=args.seed)
        began = time.process_time()
        found = accuracies(clients, whole, recipe, target=max(args.target), every=args.every)
        crossed = [rounds_to(found, target) for target in args.target]
        rounds = (f"more than {args.rounds}" if n is None else f"{n:.3g}" for n in crossed)
        row = size, epochs, batch, split, *rounds, f"{max(found.values()):.1%}", f"{time.process_time() - began:.0f}"
        sys.stdout.write(f"| {' | '.join(map(str, row))} |\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
