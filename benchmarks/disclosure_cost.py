"""What disclosure control costs an honest analyst: regressions that are refused, and rows that padding leaves out.

python -m benchmarks.disclosure_cost                    heart disease at four hospitals
python -m benchmarks.disclosure_cost --trials FOLDER    also the tables in TRIALS, each NAME.csv with NAME.toml

A series is the statistics, a regression on each column, and 20 on two to five columns drawn at random, all with
differences = "pad". Formulas that have no estimate for other reasons, such as too few sites, don't count.
"""

import argparse
import csv
import random
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.study_models import heart
from murmur.protocol.errors import OperatorError
from murmur.tables.study import Study, load_study, study_text
from tests.studies.federation import Federation, Row

TRIALS = {  # the column with the site, the outcome, and columns that are no terms
    "lung": ("inst", "status", {"time"}),
    "cgd": ("center", "status", {"tstart", "tstop"}),
    "indo": ("site", "outcome", set[str]()),
    "opt": ("Clinic", "Birthweight", set[str]()),
    "ist": ("COUNTRY", "DIED", {"TD", "poor"}),
    "melanoma": ("nation", "deaths", set[str]()),
    "cnsim": ("study", "DIS_DIAB", set[str]()),
}
OTHER_REASONS = ("counting at most 10", "no estimate")
Case = tuple[Study, dict[str, list[Row]], str, set[str]]


def cases(trials: Path | None) -> Iterator[Case]:
    study, tables = heart()
    rows = {str(n): [dict(zip(study.columns, row, strict=True)) for row in table] for n, table in enumerate(tables)}
    yield study, rows, "ill", set()
    for name, (site, outcome, others) in TRIALS.items():
        if not trials or not (trials / f"{name}.csv").exists():
            continue
        sites = defaultdict[str, list[Row]](list)
        for row in csv.DictReader((trials / f"{name}.csv").read_text().splitlines()):
            sites[row[site].replace("/", "-")].append({key.replace(".", "_"): cell for key, cell in row.items()})
        sites.pop("", None)
        yield load_study(trials / f"{name}.toml"), dict(sites), outcome, others


def series(case: Case, folder: Path, seed: int) -> Counter[str]:
    study, tables, outcome, others = case
    padded = study_text(study.model_copy(update={"differences": "pad"}))
    sites = Federation(folder, padded, tables)
    rng = random.Random(seed)
    totals = Counter[str]()
    terms = [name for name in study.columns if name not in {outcome, study.person, *others}]
    term_lists = [rng.sample(terms, min(len(terms), rng.randint(2, 5))) for _ in range(20)]
    sites.stats()
    for names in [*([name] for name in terms), *term_lists]:
        try:
            fit = sites.fit(f"{outcome} ~ {' + '.join(names)}")
        except OperatorError as error:
            if not any(reason in error.detail for reason in OTHER_REASONS):
                totals.update(["asked", "refused", error.detail.partition(" fewer")[0]])
            continue
        complete = 0
        for table in sites.sites.values():
            columns = table.rows(study.part([*fit.missing]), renew=False)[1]
            complete += int((~np.isnan(np.stack([*columns.values()])).any(0)).sum())
        totals.update(asked=1, padded=fit.padded, lost=round(1e6 * (1 - fit.rows / complete)))
    return totals


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=Path)
    parser.add_argument("--series", type=int, default=3)
    arguments = parser.parse_args()
    overall = Counter[str]()
    for case in cases(arguments.trials):
        totals = Counter[str]()
        for seed in range(arguments.series):
            with TemporaryDirectory() as folder:
                totals += series(case, Path(folder, str(seed)), seed)
        overall += totals
        _report(case[0].name, totals)
    _report("all", overall)


def _report(name: str, totals: Counter[str]) -> None:
    asked, refused, padded, lost = (totals.pop(key, 0) for key in ("asked", "refused", "padded", "lost"))
    shares = (
        f"{refused / asked:.1%} refused, {padded / asked:.0%} padded, {lost / 1e6 / (asked - refused):.2%} of rows lost"
    )
    print(f"{name}: {asked} regressions, {shares}; {dict(totals)}", flush=True)


if __name__ == "__main__":
    main()
