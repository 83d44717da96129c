"""No published number shows fewer people than the limit, alone or minus another result.

Tables are drawn with rare categories, rare missing values and lopsided sites. The checks use only the tables and the
results, and the last test shows that they notice each guard's absence.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.protocol.errors import OperatorError
from murmur.studies import curves, plan, statistics, survival, tree_tensors
from murmur.studies import table as table_one
from murmur.studies.bins import BINS
from murmur.studies.disclosure import differences
from murmur.studies.disclosure.cells import Counts, SiteData
from murmur.studies.disclosure.memory import Memory
from murmur.studies.inference import guards
from murmur.studies.network import Network
from murmur.studies.regression import Regression
from murmur.studies.risk_model import RiskModel

from .federation import Federation, Row

DICTIONARY = """
name = "made"
outcome = "ill"
person = "id"
differences = "{differences}"
[columns]
id = {{ type = "text" }}
age = {{ type = "whole", range = [0, 128] }}
weight = {{ range = [0, 160] }}
height = {{ range = [0, 256] }}
grafts = {{ type = "whole", range = [0, 8] }}
virus = {{ categories = ["none", "hbv", "hiv"] }}
stage = {{ categories = ["I", "II", "III"] }}
robot = {{ type = "yes/no" }}
smoker = {{ type = "yes/no" }}
cough = {{ type = "yes/no" }}
ill = {{ type = "yes/no" }}
"""
FORMULAS = (
    *("ill ~ age", "ill ~ age + weight", "ill ~ height", "ill ~ stage"),
    *("age ~ virus", "age ~ grafts", "age ~ robot", "age ~ smoker + cough"),
)
DERIVED: list[tuple[str, dict[str, Any], Callable[[Row], Any]]] = [  # with the groups that an answer would describe
    ("ill ~ cut(age, [50, 100])", {}, lambda row: row["age"] > 100),
    ("ill ~ spline(age, knots = [40, 60, 100])", {}, lambda row: row["age"] > 100),
    ("ill ~ age + pmin(age, 100)", {}, lambda row: row["age"] > 100),
    ("age ~ smoker:cough", {}, lambda row: (row["smoker"], row["cough"])),
    ("grafts > 0 ~ age", {}, lambda row: row["grafts"]),
    ("ill ~ I(2 * (stage == 'III'))", {}, lambda row: (row["stage"] == "III", row["ill"])),
    ("ill ~ I(1 / (120.01 - age))", {}, lambda row: row["age"] > 100),
    ("age ~ ill", {"weights": "1 / (120.01 - age)"}, lambda row: row["age"] > 100),
    ("age ~ ill + offset(1 / (120.01 - age))", {}, lambda row: row["age"] > 100),
    ("age ~ ill", {"where": "virus == 'hiv'"}, lambda row: row["virus"]),
]
RISK_MODELS = {
    "curves": {"rounds": 2},
    "trees": {"rounds": 1, "together": 2, "depth": 2},
    "network": {"rounds": 1, "ridge": 0.0},  # without decay, only the rows change a weight
}


def drawn(folder: Path, seed: int) -> tuple[Federation, int]:
    """A study, and its limit. Odd seeds pad. The people of each rare group have several rows."""
    rng, tables = random.Random(seed), dict[str, list[Row]]()
    limit = (5, 8, 5)[seed % 3]
    for site, size in zip("abcd", (rng.randint(150, 200), 60, 50, rng.randint(20, 30)), strict=True):
        tables[site] = [_person(f"{site}{n}", rng) for n in range(size)]

    def few(**values: Any) -> list[Row]:
        """Fewer people than the limit get these values, at as many sites as possible."""
        rows = [rng.choice(tables["abcd"[n % 4]]) for n in range(rng.randint(limit - 2, limit - 1))]
        for row in rows:
            row.update(values)
        return rows

    few(grafts=1)
    few(weight=None)
    few(stage="III", ill="yes")
    for row in (row for rows in tables.values() for row in rows[:8]):
        row.update({"stage": "III", "ill": "no"} if row["stage"] != "III" else {})
    for row in few():
        row["cough"] = "yes" if row["smoker"] == "no" else "no"
    few(smoker=None, cough=None)
    for row in tables["a"][20:50]:
        row["robot"] = "yes"
    for row in tables["d"]:
        row["height"] = None
    for row in few(virus="hiv", age=120):
        tables[row["id"][0]] += [dict(row), dict(row)]
    dictionary = DICTIONARY.format(differences="pad" if seed % 2 else "log")
    return Federation(folder / str(seed), dictionary, tables, c={"min_people": limit}), limit


def _person(name: str, rng: random.Random) -> Row:
    smoker = rng.choice(("no", "yes"))
    row = {"id": name, "age": rng.randint(32, 79), "weight": rng.uniform(60, 99), "height": rng.uniform(130, 190)}
    row |= {"grafts": 0, "virus": rng.choice(("none", "none", "hbv")), "stage": rng.choice(("I", "II"))}
    return row | {"robot": "no", "smoker": smoker, "cough": smoker, "ill": rng.choice(("no", "yes"))}


def faults(folder: Path, seed: int) -> Iterator[str]:
    """Run every analysis, and yield what its result discloses."""
    yield from _of_visits(folder / "visits", random.Random(seed))
    study, limit = drawn(folder, seed)
    pads, everyone = bool(seed % 2), study.everyone
    results: list[tuple[Any, list[Row]]] = []

    def too_few(rows: Iterable[Row], sites: int = 1) -> bool:
        people = {row["id"] for row in rows}
        return bool(people) and (len(people) < limit or len({person[0] for person in people}) < sites)

    summary = study.stats()
    sets = _sets_of_statistics(study)
    yield from _of_statistics(study, summary, sets, too_few)
    for formula in FORMULAS:
        with suppress(OperatorError):
            fit = study.fit(formula)
            results.append((fit, _rows_of(study, fit)))
            yield from _of_regression(*results[-1], everyone, too_few)
    if len(results) < 2:
        yield "ordinary regressions are refused"
    published = [(name, summary, rows) for name, rows in sets.items() if rows]
    published += [(fit.formula, fit, rows) for fit, rows in results]
    for (one, _, some), (other, later, others) in combinations(published, 2):
        differing = _differing(some, others)
        if too_few(differing) and (pads or not later.near):
            yield f"{one} and {other} differ by too few people"
        if {row["id"][0] for row in differing} == {"d"} and len(differing) == len(study.tables["d"]):
            yield f"{one} minus {other} is a site's totals"
    for kind, options in RISK_MODELS.items():
        model = replace(plan.risk_model(study.study, kind, "ill ~ virus + robot + stage", hold_out=False), **options)
        yield from _of_risk_model(study, model, limit)
    if not pads:
        yield from _of_tables(study, too_few)
    yield from _of_survival(study, limit, too_few)
    yield from _of_derived(study, too_few)
    study.tables["b"].append(_person("new", random.Random(0)))
    study.write("b")
    study.release = 2
    if study.fit(FORMULAS[0]).rows != results[0][0].rows:
        yield "one new row has entered"


def _differing(some: Iterable[Row], others: Iterable[Row]) -> list[Row]:
    one, other = ({id(row): row for row in rows} for rows in (some, others))
    return [row for key, row in (one | other).items() if (key in one) != (key in other)]


def _rows_of(study: Federation, fit: Any) -> list[Row]:
    rows = _noted(study, 1, fit.missing)
    assert len(rows) == fit.rows
    return rows


def _sets_of_statistics(study: Federation) -> dict[str, list[Row]]:
    """The rows behind each column and each table by outcome; none if it is hidden."""
    names, sets = plan.statistics(study.study).blank().rows, {"all rows": study.everyone}
    for at, name in enumerate(names):
        kind, _, column = name.partition(" ")
        if columns := {"known": [column], "crossed": [column, "ill"]}.get(kind):
            sets[name] = _noted(study, at, columns) if study.model["verdict/used"][at] else []
    return sets


def _noted(study: Federation, at: int, columns: Collection[str]) -> list[Row]:
    """The rows with these columns, of the people whom the sites have noted for a row set of the last run."""
    rows: list[Row] = []
    label = int(study.model["verdict/labels"][at])
    for name, table in study.sites.items():
        frozen, own = table.rows(study.study.part(["age"]), renew=False)[0], study.tables[name]
        complete = [all(row[column] is not None for column in columns) for row in own]
        hashes: dict[str, int] = {}
        for row, row_id, used in zip(own, frozen["row_ids"].tolist(), complete, strict=True):
            hashes[row["id"]] = (hashes.get(row["id"], 0) + row_id * used) % 2**64
        members = (
            {*table.memory.remembered_sets()[label].tolist()} if table.memory and label else {*hashes.values()} - {0}
        )
        rows += [row for row, used in zip(own, complete, strict=True) if used and hashes[row["id"]] in members]
    return rows


def _of_statistics(
    study: Federation, summary: Any, sets: Mapping[str, list[Row]], too_few: Callable[..., bool]
) -> Iterator[str]:
    everyone = study.everyone
    for name, column in summary.columns.items():
        if column.hidden:
            continue
        about = study.study.columns[name]
        shown = column.counts or dict(enumerate(column.histogram))
        known = sets[f"known {name}"]
        lines = {key: [row for row in known if _line(row[name], about) == key] for key in shown}
        shown, lines[None] = shown | {None: column.known and summary.rows - column.known}, _differing(everyone, known)
        hidden = [row for key, rows in lines.items() if shown[key] is None for row in rows]
        for key, rows in lines.items():
            if shown[key] is not None and (shown[key] != len(rows) or too_few(rows, 2)):
                yield f"statistics show {name}: {key}"
        if too_few(hidden, 2):
            yield f"the total gives the hidden counts of {name}"
        if hidden and column.mean is not None and len({row[name] for row in known}) <= 3:
            yield f"the mean gives the hidden counts of {name}"
        for outcome in ("no", "yes") if column.by_outcome else ():
            visible = [key for key, row in column.by_outcome.items() if row[outcome] is not None]
            crossed = [row for row in sets[f"crossed {name}"] if row[name] in visible]
            groups = [[row for row in crossed if (row[name], row["ill"]) == (key, outcome)] for key in visible]
            apart = [_differing(lines[key], (row for row in crossed if row[name] == key)) for key in visible]
            rest = [row for row in _differing(sets["known ill"], crossed) if row["ill"] == outcome]
            if any(map(too_few, [*groups, *apart, rest])):
                yield f"statistics show {name} by outcome"
            assert [column.by_outcome[key][outcome] for key in visible] == [*map(len, groups)]


def _of_tables(study: Federation, too_few: Callable[..., bool]) -> Iterator[str]:
    """Beside the published counts, each group's hidden rest and what the total minus the other group leaves."""
    for by in ("ill", "virus", "robot"):
        try:
            result = study.run(plan.statistics(study.study, by=by, columns=["stage", "grafts"]))
        except OperatorError:
            if by == "ill":
                yield "an ordinary table is refused"
            continue
        for group in result.groups:
            rows = [row for row in study.everyone if row[by] == group.code]
            others = [part.columns for part in (result, *result.groups) if part is not group]
            known = [
                code
                for code, count in group.columns["stage"].counts.items()
                if count is not None or all(columns["stage"].counts.get(code) is not None for columns in others)
            ]
            cells = [[row for row in rows if row["stage"] == code] for code in known]
            if too_few(rows, 3) or any(map(too_few, [*cells, [row for row in rows if row["stage"] not in known]])):
                yield f"the table by {by} shows a small group"
            if group.columns["grafts"].mean is not None and too_few(row for row in rows if row["grafts"]):
                yield f"a mean in the table by {by} gives a small count"


def _of_survival(study: Federation, limit: int, too_few: Callable[..., bool]) -> Iterator[str]:
    for by in ("smoker", "stage", "robot"):
        try:
            result = study.run(plan.survival(study.study, f"Surv(age - 30, ill) ~ {by}", where='virus != "hiv"'))
        except OperatorError:
            if by == "smoker":
                yield "ordinary curves are refused"
            continue
        for curve in result.curves:
            if too_few((row for row in study.everyone if row[by] == curve.code), 2):
                yield f"a curve by {by} describes one site's patients"
            at_risk = [curve.rows, *(point.at_risk for point in curve.points), 0]
            counts = [curve.events, curve.rows - curve.events, *(some - rest for some, rest in pairwise(at_risk))]
            if any(0 < count < limit for count in counts):
                yield f"a curve by {by} shows a small count"


def _line(value: Any, column: Any) -> Any:
    return value if value is None or column.categories else int(value / column.range[1] * 8)


def _of_regression(fit: Any, rows: list[Row], everyone: list[Row], too_few: Callable[..., bool]) -> Iterator[str]:
    names = [name for name in fit.missing if name != fit.outcome]
    for name in names:
        if fit.missing[name] and too_few((row for row in everyone if row[name] is None), 2):
            yield f"{fit.formula} counts the missing {name}"
    if len(values := {tuple(row[name] for name in names) for row in rows}) > 4:
        return
    groups = [[row for row in rows if tuple(row[name] for name in names) == value] for value in values]
    if len(names) == 2:  # the two terms differ in the small groups together
        groups = [[row for row in rows if row[names[0]] != row[names[1]]]]
    if any(too_few(group, 2 if len(names) == 1 else 1) for group in groups):
        yield f"{fit.formula} describes a small group"
    if fit.event and any(
        too_few(row for row in group if row["ill"] == ill) for group in groups for ill in ("no", "yes")
    ):
        yield f"{fit.formula} gives a small count of events"


def _of_derived(study: Federation, too_few: Callable[..., bool]) -> Iterator[str]:
    everyone, limit = study.everyone, study.sites["c"].min_people
    for formula, options, group in DERIVED:
        with suppress(OperatorError):
            fit = study.run(plan.regression(study.study, formula, **options))
            rows = _noted(study, 1, [name for name in fit.missing if name in study.study.columns])
            if any(too_few(row for row in rows if group(row) == key) for key in {*map(group, rows)}):
                yield f"{formula} describes a small group"
    fit = study.run(plan.regression(study.study, "ill ~ age", where="age < 75 & grafts == 0", site_effects=True))
    if too_few(row for row in everyone if row["age"] < 75 and row["grafts"]) and fit.exclusions[1].rows:
        yield "an exclusion counts a small group"
    tenths = [total["performance/tenths"][0].sum(0) for total in study.sums if "performance/tenths" in total]
    if tenths[0].std() > 1e-6 or any("performance/cells" in total for total in study.sums):
        yield "risks show the sites' intercepts"
    for one in (*study.fit("ill ~ age").performance.calibration, *fit.performance.calibration):
        if one.rows * min(one.observed, 1 - one.observed) < limit - 0.25:  # tenths have rounded numbers of rows
            yield "the calibration gives a small count of events"


def _of_visits(folder: Path, rng: random.Random) -> Iterator[str]:
    """Two visits, which a few people miss. A few have an extreme weight, and a few of the smokers a graft."""
    people = [_person(f"{'abc'[n % 3]}{n}", rng) | {"weight": rng.uniform(60, 61)} for n in range(90)]
    absent, heavy = (rng.sample(people, rng.randint(1, 4)) for _ in range(2))
    for row in heavy:
        row["weight"] = 160
    for row in [row for row in people if row["smoker"] == "no"][:20] + [
        row for row in people if row["smoker"] == "yes"
    ][:2]:
        row["grafts"] = rng.randint(1, 3)
    rows = [row | {"stage": visit} for row in people for visit in ("I", "II") if visit == "I" or row not in absent]
    tables = {site: [row for row in rows if row["id"][0] == site] for site in "abc"}
    study = Federation(folder, DICTIONARY.format(differences="log"), tables)
    columns = study.stats().columns
    if columns["weight"].deviation is not None:
        yield "a deviation gives a few extreme values"
    if columns["stage"].by_outcome["II"]["yes"] is not None:
        yield "statistics show those who missed a visit"
    if any(
        one.columns["age"].mean for one in study.run(plan.statistics(study.study, by="stage", columns=["age"])).groups
    ):
        yield "a table shows those who missed a visit"
    for formula in ("age ~ stage", "age ~ weight", "grafts ~ smoker"):
        with suppress(OperatorError):
            study.fit(formula, "linear")
            yield f"{formula} gives the values of a few people"


def _of_risk_model(study: Federation, model: Any, limit: int) -> Iterator[str]:
    result = study.run(model)
    histograms = [total["sums"] for total in study.sums if "sums" in total and total["sums"].shape[-3:-2] == (3,)]
    if model.kind == "curves" and any(((sums[..., 2] > 0) & (sums[..., 2] < limit)).any() for sums in histograms):
        yield "the server receives the sums of a small category"
    if model.kind == "curves" and dict(result.curves["robot"])["yes"]:
        yield "a curve describes one site's patients"
    if model.kind == "network":
        (change,) = (total["0.weight"] for total in study.sums if "0.weight" in total)
        categories = [code for column in model.columns.values() for code in column.categories]
        learned = dict(zip(categories, change[:, len(model.columns) :].any(0).tolist(), strict=True))
        assert learned["none"]
        if learned["hiv"] or learned["yes"]:
            yield "the network learns a small category"
    else:
        values = study.model["curve"] if model.kind == "curves" else study.model["value"] * model.together / model.rate
        if ((values * 64 - (values * 64).round()).abs() > 1e-6).any():
            yield f"the digits of the {model.kind} give exact counts"
    with suppress(OperatorError):
        study.run(replace(model, fewest=limit - 1))
        yield "an option lowers the limit"


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))])
def test_no_result_and_no_two_results_show_few_people(tmp_path: Path, seed: int):
    assert [*faults(tmp_path, seed)] == []


def _only(size: int) -> Callable[..., Any]:
    """`Counts.small` that ignores sites or people."""
    return lambda self, sites=2: (self.people > 0) & ((self.people < self.limit) if size else (self.sites < sites))


def _count_rows(self: SiteData, cells: Any, count: Any = SiteData.count) -> torch.Tensor:
    return count(self, cells)[:, [1, 1, 2, 3]]


def _judge(keep: int) -> Callable[..., Any]:
    """A `find_usable_and_near` that finds all widespread sets usable, or none near."""

    def judge(total: torch.Tensor, sets: Counts, judge: Any = differences.find_usable_and_near) -> Any:
        used, near = judge(total, sets)
        return (used, near & False) if keep == 0 else (sets.widespread, near)

    return judge


def _without(kind: str, cells: Any = Regression.cells) -> Callable[..., Any]:
    return lambda self, data: {key: masks for key, masks in cells(self, data).items() if key[0] != kind}


def _nobody_differs(self: SiteData, *arguments: Any, differing: Any = SiteData.differing) -> Any:
    return [rows & False for rows in differing(self, *arguments)]


def _unmerged(self: Network, model: Any, data: SiteData, compute: Any = Network.compute) -> Any:
    return compute(self, model | {"merged": torch.arange(BINS).expand_as(model["merged"])}, data)


GUARDS: dict[str, tuple[int, Any, str, Any]] = {  # a seed that shows it, and what replaces the guard
    "limit of people": (0, Counts, "small", _only(0)),
    "limit of sites": (0, Counts, "small", _only(1)),
    "people, not rows": (0, SiteData, "count", _count_rows),
    "complements": (0, Counts, "with_complements", lambda self, hidden, sites=2: hidden),
    "refusals": (0, Counts, "require", lambda *_: None),
    "nearly constant numbers": (0, SiteData, "unusual", lambda self, name, rows, usual=1: rows),
    "tables by outcome": (0, statistics, "_without_small_lines", lambda table, shown: table.rows[:-1, :-1]),
    "terms by outcome": (0, guards, "crossed_cells", lambda *_: []),
    "derived numbers": (0, guards, "check_distances", lambda *_: None),
    "pairs of terms": (0, Regression, "cells", _without("pair")),
    "nearly constant outcomes": (0, Regression, "cells", _without("varied")),
    "people at two visits": (0, SiteData, "differing", _nobody_differs),
    "visits in a regression": (0, Regression, "cells", _without("apart")),
    "extreme values": (0, statistics, "is_dominated", lambda *_: False),
    "leaf values": (0, tree_tensors, "blur_log_odds", lambda values, *_: values),
    "curve values": (0, curves, "blur_log_odds", lambda values, *_: values),
    "categories of a network": (0, Network, "compute", _unmerged),
    "complements with padding": (1, Counts, "with_complements", lambda self, hidden, sites=2: hidden),
    "hidden in all groups": (0, table_one, "_hide_across_groups", lambda *_: None),
    "rounded counts of curves": (0, survival, "_round_to_limit", lambda counts, limit: counts),
    "options": (0, RiskModel, "check_options", lambda *_: None),
    "warning of near sets": (0, differences, "find_usable_and_near", _judge(0)),
    "padding": (1, differences, "find_usable_and_near", _judge(0)),
    "totals of a site": (0, differences, "find_usable_and_near", _judge(1)),
    "frozen rows": (0, Memory, "frozen_table", lambda self: {}),
}


@pytest.mark.parametrize("guard", [pytest.param(name, marks=pytest.mark.integration) for name in GUARDS])
def test_the_checks_notice_a_missing_guard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, guard: str):
    seed, *replacement = GUARDS[guard]
    monkeypatch.setattr(*replacement)
    assert next(faults(tmp_path, seed), None)
