"""Write a table and a mapping for each country of the International Stroke Trial into sites/, next to this file."""

import csv
import sys
from collections import defaultdict
from pathlib import Path

MAPPING = """study = "../ist.toml"
table = "{country}.csv"

[columns]
poor = {{ from = "OCCODE", values = {{ 1 = "yes", 2 = "yes", 3 = "no", 4 = "no" }} }}
# Small countries lack a category of these columns. Their codes are right.
RCONSC = {{ confirmed = true }}
RATRIAL = {{ confirmed = true }}
ID14 = {{ confirmed = true }}
DIED = {{ confirmed = true }}
"""

with Path(sys.argv[1]).open(encoding="latin-1", newline="") as file:
    header, *rows = csv.reader(file)
countries: dict[str, list[list[str]]] = defaultdict(list)
for row in rows:
    countries[row[header.index("COUNTRY")]].append(row)

sites = Path(__file__).with_name("sites")
sites.mkdir()
for country, own in countries.items():
    with (sites / f"{country}.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([header, *own])
    (sites / f"{country}.toml").write_text(MAPPING.format(country=country))
