"""Measure this checkout and another one in turn: `python -m benchmarks.beside FOLDER`.

FOLDER has the other's files, for example from `git archive`. Both use this environment's packages. Each runs its own
benchmarks, because they import internal modules, which move between releases.
"""

import argparse
import compileall
import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from .coordinator import PARTS
from .report import format_value

ROOT = Path(__file__).parents[1]
USUAL = ("overhead", "agents", "round", "model", "commands")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.beside", description=__doc__)
    parser.add_argument("other", type=Path, metavar="FOLDER")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=USUAL, metavar="NAME")
    options, passed_on = parser.parse_known_args()
    print("| Figure | Other | This | Other / this |\n|---|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        paths = [importable(options.other.resolve(), Path(folder, "other")), importable(ROOT, Path(folder, "this"))]
        for part in options.only:
            other_figures, own_figures = (measure(path, ["--only", part, *passed_on]) for path in paths)
            for name, (value, unit) in own_figures.items():
                before = other_figures.get(name, (None,))[0]
                ratio = f"{before / value:.1f}" if before and value else ""
                print(
                    f"| `{name}` | {format_value(before, unit)} | {format_value(value, unit)} | {ratio} |", flush=True
                )


def importable(checkout: Path, folder: Path) -> Path:
    """Make a folder from which Python imports a checkout's packages and benchmarks."""
    places = tomllib.loads((checkout / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"]
    (folder / "murmur").mkdir(parents=True)
    (folder / "benchmarks").symlink_to(checkout / "benchmarks")
    for path in [*(checkout / "murmur").iterdir(), *(checkout / name for name in places.values() if "/" not in name)]:
        if path.name != "murmur" and path.name != "__pycache__":
            (folder / "murmur" / path.name).symlink_to(path)
    for path in (folder / "murmur", *(folder / "murmur").iterdir()):  # as after an installation
        compileall.compile_dir(path, quiet=2)
    return folder


def measure(path: Path, arguments: list[str]) -> dict[str, tuple[float | None, str]]:
    command = [sys.executable, "-m", "benchmarks.coordinator", "--json", *arguments]
    environment = os.environ | {"PYTHONPATH": str(path)}
    process = subprocess.run(command, cwd=path, env=environment, stdout=subprocess.PIPE)
    if process.returncode:  # the other parts are still of interest
        print(f"| {' '.join(arguments)} failed in {path.name} | | | |")
        return {}
    result = json.loads(process.stdout)
    return {row["name"]: (row["value"], row["unit"]) for row in result["aims"] + result["figures"]}


if __name__ == "__main__":
    main()
