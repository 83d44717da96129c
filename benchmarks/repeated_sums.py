"""How many rows a site leaves out of a monthly run, because only a few of them have changed.

python -m benchmarks.repeated_sums FILE.csv:SITE_COLUMN ...

The four largest sites of each table start with half of their rows, and get the others in a random order over two years.
In each month, a site also corrects a row with a chance of a half, and withdraws one with a chance of a quarter.
"""

import argparse
import csv
import random
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from murmur.privacy.row_changes import may_hide_a_correction, rows_at_random, rows_to_leave_out
from murmur.protocol.row_hashes import Rows
from murmur.protocol.studies import MIN_PEOPLE

SITES = 4
MONTHS = 24
SEEDS = 20


def largest_sites(file: Path, site_column: str) -> list[list[bytes]]:
    rows_by_site = defaultdict[str, list[bytes]](list)
    with file.open(newline="") as lines:
        for row in csv.DictReader(lines):
            rows_by_site[row[site_column]].append(repr(row).encode())
    return sorted(rows_by_site.values(), key=len, reverse=True)[:SITES]


def monthly_tables(rows: list[bytes], seed: int) -> Iterator[list[bytes]]:
    generator = random.Random(seed)
    arrivals = [max(0, generator.randrange(-MONTHS, MONTHS)) for _ in rows]
    table: list[bytes] = []
    for month in range(MONTHS):
        if table and generator.random() < 0.5:
            table[generator.randrange(len(table))] += b"corrected"
        if table and generator.random() < 0.25:
            del table[generator.randrange(len(table))]
        table += [row for row, arrival in zip(rows, arrivals, strict=True) if arrival == month]
        yield table


def left_out_by_month(rows: list[bytes], seed: int) -> Iterator[int]:
    trained: list[Rows] = []
    for table in monthly_tables(rows, seed):
        hashes = Rows.of(table, len(table))
        left_out = rows_to_leave_out(hashes, trained, MIN_PEOPLE, of_task=trained)
        if not left_out and may_hide_a_correction(hashes, trained):
            left_out = rows_at_random(hashes, MIN_PEOPLE, trained, MIN_PEOPLE)
        trained.insert(0, hashes.without(left_out))
        yield len(left_out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="+", metavar="FILE.csv:SITE_COLUMN")
    for table in parser.parse_args().tables:
        file, _, site_column = table.rpartition(":")
        sites = largest_sites(Path(file), site_column)
        counts = [count for rows in sites for seed in range(SEEDS) for count in left_out_by_month(rows, seed)]
        sizes = ", ".join(str(len(rows)) for rows in sites)
        print(f"{Path(file).stem} by {site_column}: {sizes} rows; left out: {mean(counts):.1f}, at most {max(counts)}")


if __name__ == "__main__":
    main()
