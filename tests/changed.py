"""`python -m tests.changed OUT [BASE]` chooses the tests near a change, from all sets, for `make test-changed`.

The change is everything since the commit BASE, or else since the branch's upstream, also if it is not committed. A test
file's distance from it is the number of steps on the shortest way to a changed file:

    0   it has changed itself
    1   it imports a changed file, or is named after one: tests/privacy/test_masks.py after privacy/masks.py
    2   it is in the folder of a changed file's tests, or imports a file that imports a changed one
    3   one more import lies between

The nearest tests are chosen first, until their stored durations fill the budget.
"""

import ast
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import product
from pathlib import Path

from .durations import Duration, minutes_for, read_durations
from .sets import SETS, Part

ROOT = Path(__file__).parents[1]
BUDGET_MINUTES = 8.5  # the three starts of pytest make it ten
LARGEST_PART_MINUTES = 3  # it may be a single test, which keeps one of three workers busy for nine
MAX_DISTANCE = 3


def main(out: str, base: str = "@{upstream}") -> None:
    changed = changed_files(base)
    distances = distances_from(changed, ROOT, git("ls-files", "--cached", "--others", "--exclude-standard", "*.py"))
    durations = read_durations()
    chosen, left_out = choose(distances, durations)
    Path(out).write_text(json.dumps(chosen))

    minutes = sum(minutes_for(part, durations[part]) for part in chosen if part in durations)
    files = {part.file for part in chosen if part in durations or distances[part.file] == 0}
    print(f"{len(changed)} files have changed. Their {len(files)} nearest test files take {minutes:.0f} minutes.")
    for part in left_out:
        if distances[part.file] <= 1:
            option = " --gpu" if part.device == "gpu" else ""
            print(f"No time for: --sets {part.set}{option} {part.file} ({durations[part].seconds:.0f} s)")


def changed_files(base: str) -> list[str]:
    try:
        (start,) = git("merge-base", base, "HEAD")
    except subprocess.CalledProcessError:
        sys.exit("Name the commit from which your change starts, for example: make test-changed BASE=HEAD~3")
    return git("diff", "--name-only", "--no-renames", start) + git("ls-files", "--others", "--exclude-standard")


def distances_from(changed: Collection[str], root: Path, python_files: Collection[str]) -> dict[str, int]:
    """Return the distance of each test file that is near the changed files. All paths are relative to `root`."""
    existing = [file for file in python_files if (root / file).exists()]
    test_files = [file for file in existing if file.startswith("tests/") and Path(file).name.startswith("test_")]
    importers = defaultdict[str, set[str]](set)  # by module
    for file in existing:
        for module in _imported_modules(root, file):
            importers[module].add(file)

    distances = dict.fromkeys(changed, 0)
    for distance in range(1, MAX_DISTANCE + 1):
        reached = {importer for file in distances for importer in importers[_module_of(file)]}
        reached |= {test for test, file in product(test_files, changed) if _distance_by_name(test, file) == distance}
        distances = dict.fromkeys(reached, distance) | distances
    return {file: distances[file] for file in test_files if file in distances}


def choose(distances: Mapping[str, int], durations: Mapping[Part, Duration]) -> tuple[list[Part], list[Part]]:
    """Return the parts that fit into the budget, and the others. A part without a duration is new, and always runs."""

    def minutes(part: Part) -> float:
        return minutes_for(part, durations.get(part, Duration()))

    parts = [Part(*fields) for fields in product(distances, ("cpu", "gpu"), SETS)]
    chosen: list[Part] = []
    left_out: list[Part] = []
    minutes_left = BUDGET_MINUTES
    for part in sorted(parts, key=lambda part: (distances[part.file], minutes(part))):
        if minutes(part) <= min(minutes_left, LARGEST_PART_MINUTES):
            chosen.append(part)
            minutes_left -= minutes(part)
        else:
            left_out.append(part)
    return chosen, left_out


def git(*arguments: str) -> list[str]:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).splitlines()


def _distance_by_name(test_file: str, changed_file: str) -> int | None:
    """Return the distance that follows from the two paths alone, if any does."""
    if changed_file.endswith(".md"):
        return 1 if test_file.startswith(("tests/docs/", "tests/test_docs.py")) else None

    folder, _, name = changed_file.removeprefix("tests/").rpartition("/")
    if name.endswith(".py") and test_file.startswith(f"tests/{folder}/test_{name.removesuffix('.py')}"):
        return 1
    test_folder = test_file.rpartition("/")[0]
    is_within = test_folder != "tests" and f"tests/{folder}/".startswith(f"{test_folder}/")
    is_same = test_folder == f"tests/{folder}".rstrip("/")
    return 2 if is_same or is_within else None


def _module_of(file: str) -> str:
    """Return a file's module without the leading `murmur.`, so that both ways of importing it have one name."""
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".").removeprefix("murmur.")


def _imported_modules(root: Path, file: str) -> Iterator[str]:
    """Yield what a file imports anywhere, named as by `_module_of`. `from a import b` may import `a` and `a.b`."""
    folders = file.split("/")[:-1]
    for node in ast.walk(ast.parse((root / file).read_bytes())):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            package = folders[: len(folders) + 1 - node.level] if node.level else []
            module = ".".join([*package, node.module] if node.module else package)
            names = [module, *(f"{module}.{alias.name}" for alias in node.names)]
        else:
            continue
        yield from (name.removeprefix("murmur.") for name in names)


if __name__ == "__main__":
    main(*sys.argv[1:])
