"""How often the sites refuse a monthly run from the same model, because only a few of their rows have changed.

python -m benchmarks.repeated_sums FILE.csv:SITE_COLUMN ...

The four largest sites of each table get their rows in a random order over two years, so each month brings about a 24th.
A refused run changes no journal, so the next month's rows count together with the earlier ones.
"""

from __future__ import annotations

import argparse
import csv
import random
from collections import defaultdict
from pathlib import Path

from murmur.privacy.sum_history import SumHistory, entries_of_sum
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.recipes.training import Train
from murmur.protocol.row_sketch import RowSketch

SITES = 4
MONTHS = 24
SEEDS = 20


def largest_sites(file: Path, site_column: str) -> list[list[bytes]]:
    rows_by_site = defaultdict[str, list[bytes]](list)
    with file.open(newline="") as lines:
        for row in csv.DictReader(lines):
            rows_by_site[row[site_column]].append(repr(row).encode())
    return sorted(rows_by_site.values(), key=len, reverse=True)[:SITES]


def refused_months(sites: list[list[bytes]], seed: int) -> int:
    generator = random.Random(seed)
    arrivals = [[generator.randrange(MONTHS) for _ in rows] for rows in sites]
    histories = [SumHistory() for _ in sites]

    refusal_count = 0
    for month in range(MONTHS):
        assignment = run_from_same_model(f"month-{month}")
        sketches: list[RowSketch] = []
        for rows, months in zip(sites, arrivals, strict=True):
            present_rows = [row for row, arrival in zip(rows, months, strict=True) if arrival <= month]
            sketches.append(RowSketch.of(present_rows, len(present_rows)))

        try:
            for history, sketch in zip(histories, sketches, strict=True):
                history.check_rows(assignment, sketch)
        except PrivacyRefusal:
            refusal_count += 1
        else:
            for history, sketch in zip(histories, sketches, strict=True):
                history.add(entries_of_sum(assignment, "abcd", sketch))
    return refusal_count


def run_from_same_model(run: str) -> Assignment:
    return Assignment(
        id=run,
        fence=1,
        run=run,
        round=1,
        attempt=1,
        kind=Kind.TRAIN,
        task="task",
        model="0" * 64,
        model_bytes=1,
        train=Train(),
        mu=0,
        weighting="examples",
        max_weight=1 << 24,
        metrics=(),
        seed=0,
        patience_s=60,
        secure=SecureTerms(cohort=tuple("abcd"), threshold=3, min_clients=3, clip_value=1),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="+", metavar="FILE.csv:SITE_COLUMN")
    for table in parser.parse_args().tables:
        file, _, site_column = table.rpartition(":")
        sites = largest_sites(Path(file), site_column)
        share = sum(refused_months(sites, seed) for seed in range(SEEDS)) / (SEEDS * (MONTHS - 1))
        monthly_rows = ", ".join(f"{len(rows) / MONTHS:.1f}" for rows in sites)
        print(f"{Path(file).stem} by {site_column}: {monthly_rows} rows a month, {share:.0%} of the runs are refused")


if __name__ == "__main__":
    main()
