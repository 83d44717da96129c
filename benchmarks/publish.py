"""Fill in the figures of both pages with one run on this machine: `python -m benchmarks.publish`.

A figure is a table cell that ends with its name in a comment, as in `| 4.08 s<!--recovery--> |`. Its value comes from
the first block of commands in its section. Sections without such cells stay as they are, and so do the versions of
other products that the text names.
"""

import argparse
import json
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from .report import PACKAGES, describe_machine, document, format_value, note

ROOT = Path(__file__).parents[1]
MAIN_RESULTS = ROOT / "docs" / "benchmarks.md"
OTHER_RESULTS = ROOT / "benchmarks" / "README.md"
COMMANDS = re.compile(r"^```sh\n(.*?)^```", re.DOTALL | re.MULTILINE)
FIGURE = re.compile(r"(?<=\| )[^|\n]*<!--(\S+?)-->")  # a cell's value, and the figure's name
MACHINE = re.compile(r"^Measured on .*$", re.MULTILINE)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="fashion_mnist.npz")
    data = parser.parse_args().data.resolve()
    texts = {page: measure_page(page.read_text(), data) for page in (MAIN_RESULTS, OTHER_RESULTS)}

    run = document((), folder=Path(tempfile.gettempdir()), quick=False, packages=(*PACKAGES, "flwr", "numba"))
    machines = {
        MAIN_RESULTS: "{cores} cores of {cpu} with {memory_gb} GB of memory.".format_map(run["machine"]),
        OTHER_RESULTS: describe_machine(run),
    }
    for page, text in texts.items():
        page.write_text(MACHINE.sub(f"Measured on {machines[page]}", text))


def measure_page(text: str, data: Path) -> str:
    """Run the commands of each section that has figures, and return the page with their values."""
    sections: list[str] = []
    for section in re.split(r"^(?=## )", text, flags=re.MULTILINE):
        figures: dict[str, str] = {}
        if FIGURE.search(section):
            for command in COMMANDS.findall(section)[0].splitlines():
                figures |= measure(command, data)
        sections.append(fill(section, figures))
    return "".join(sections)


@cache  # both pages have figures of some commands
def measure(command: str, data: Path) -> dict[str, str]:
    """Run a command; returns each figure with its unit, by name."""
    note(command)
    arguments = [str(data) if word == "fashion_mnist.npz" else word for word in shlex.split(command)[1:]]
    process = subprocess.run([sys.executable, *arguments, "--json"], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    result = json.loads(process.stdout)

    figures: dict[str, str] = {}
    for figure in result["aims"] + result["figures"]:
        is_ratio = figure["unit"].startswith("x ")  # its row says what is compared
        figures[figure["name"]] = format_value(figure["value"], "×" if is_ratio else figure["unit"])
    note(json.dumps(figures))
    return figures


def fill(section: str, figures: Mapping[str, str]) -> str:
    """The section with new values. No earlier value stays."""
    return FIGURE.sub(lambda cell: f"{figures.get(cell[1], 'not measured')}<!--{cell[1]}-->", section)


if __name__ == "__main__":
    main()
