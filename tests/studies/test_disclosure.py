"""No published number shows fewer people than the limit or one site: alone, combined, or minus another result.

Tables are drawn with rare categories, rare missing values and lopsided sites. `Reading` tries every combination of a
result's counts and sums. Further checks cover pairs of results, and numbers that are rounded. The last tests show that
the checks notice each guard's absence.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, combinations, pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch

from murmur.protocol.errors import OperatorError
from murmur.studies import curves, plan, statistics, survival, tree_tensors
from murmur.studies import table as table_one
from murmur.studies.design import Design
from murmur.studies.disclosure import differences
from murmur.studies.disclosure.cells import Counts, SiteData
from murmur.studies.disclosure.memory import Memory
from murmur.studies.formulas import selection
from murmur.studies.inference import comparisons, guards, missing_values, performance, relations
from murmur.studies.network import Network
from murmur.studies.regression import Regression
from murmur.studies.risk_model import RiskModel

from .federation import Federation, Row
from .isolation import isolated_people, isolated_sites
from .published import Reading

pytestmark = pytest.mark.slow

DICTIONARY = """
name = "made"
outcome = "ill"
person = "id"
differences = "{differences}"
[columns]
id = {{ type = "text" }}
age = {{ type = "whole", range = [0, 128] }}
days = {{ type = "whole", range = [0, 100] }}
weight = {{ range = [0, 160] }}
height = {{ range = [0, 256] }}
albumin = {{ range = [0, 80] }}
grafts = {{ type = "whole", range = [0, 8] }}
dose = {{ type = "whole", range = [0, 100] }}
pain = {{ type = "whole", range = [0, 40] }}
fatigue = {{ type = "whole", range = [0, 40] }}
score = {{ type = "whole", range = [0, 40] }}
nausea = {{ type = "whole", range = [0, 10] }}
advanced = {{ type = "whole", range = [0, 9] }}
virus = {{ categories = ["none", "hbv", "hiv"] }}
stage = {{ categories = ["I", "II", "III"] }}
robot = {{ type = "yes/no" }}
smoker = {{ type = "yes/no" }}
cough = {{ type = "yes/no" }}
statin = {{ type = "yes/no" }}
ill = {{ type = "yes/no" }}
"""
# Each question is a function of `plan` that still needs the study.
ORDINARY_QUESTIONS = [
    plan.statistics,
    partial(plan.statistics, by="ill", columns=["stage", "grafts", "weight", "albumin"]),
    partial(plan.statistics, by="smoker", where="age < 75 & grafts == 0", columns=["weight", "virus"]),
    partial(plan.statistics, where="!robot", columns=["age"]),
    partial(plan.regression, formula="ill ~ age"),
    partial(plan.regression, formula="ill ~ age + weight"),
    partial(plan.regression, formula="ill ~ age", where="age < 75 & grafts == 0", site_effects=True),
    partial(plan.regression, formula="ill ~ albumin + weight", where="age < 70"),
    partial(plan.regression, formula="Surv(days, ill) ~ smoker + weight"),
    partial(plan.regression, formula="Surv(days, ill) ~ weight + strata(stage)"),
    partial(plan.survival, formula="Surv(days, ill) ~ smoker", where='virus != "hiv"'),
    *(partial(plan.risk_model, kind=kind, formula="ill ~ age + stage") for kind in ("curves", "trees", "network")),
]
RISKY_FORMULAS = (
    *("ill ~ height", "ill ~ stage", "age ~ virus", "age ~ grafts", "age ~ robot", "age ~ smoker + cough"),
    *("ill ~ cut(age, [50, 100])", "ill ~ spline(age, knots = [40, 100, 110, 115])", "ill ~ age + pmin(age, 100)"),
    *("age ~ smoker:cough", "grafts > 0 ~ age", "ill ~ I(2 * (stage == 'III'))", "ill ~ I(1 / (120.01 - age))"),
    *("age ~ ill + offset(1 / (120.01 - age))", "age ~ pain + fatigue + score", "age ~ smoker + statin"),
    *("ill ~ advanced", "as.numeric(ill) ~ advanced", "age ~ poly(nausea, 5, raw = TRUE)"),
    *("Surv(days, ill) ~ cough + strata(smoker)", "Surv(days, ill) ~ statin + strata(smoker)"),
)
RISKY_QUESTIONS = [
    *(partial(plan.regression, formula=formula) for formula in RISKY_FORMULAS),
    *(partial(plan.statistics, by=by, columns=["stage", "grafts"]) for by in ("virus", "robot")),
    *(partial(plan.survival, formula=f"Surv(days, ill) ~ {by}", where='virus != "hiv"') for by in ("stage", "robot")),
    partial(plan.regression, formula="ill ~ stage", family="linear"),
    partial(plan.regression, formula="age ~ ill", weights="1 / (120.01 - age)"),
    partial(plan.regression, formula="age ~ ill", where="virus == 'hiv'"),
]
CORNERS = (
    "robot ~ grafts * advanced",
    "robot ~ (grafts > 0) * advanced",
    "robot ~ grafts + advanced + I(grafts * advanced)",
    "robot ~ I(grafts > 0) + I(advanced > 0) + I(grafts > 0 & advanced > 0)",
)
QUESTIONS_ON_VISITS = [
    plan.statistics,
    partial(plan.statistics, by="stage", columns=["age"]),
    *(
        partial(plan.regression, formula=formula, family="linear")
        for formula in ("age ~ stage", "age ~ weight", "grafts ~ smoker")
    ),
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
    few(dose=3)
    few(score=21, pain=9, fatigue=9)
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
    for row in chain(*tables.values()):
        # Statins go with smoking, except at one site.
        row["statin"] = rng.choice(("no", "yes")) if row["id"][0] == "b" else row["smoker"]
    for rows in tables.values():
        for row in rows[10:14]:
            row["albumin"] = None
    for index, row in enumerate(chain(*tables.values())):
        row["nausea"] = (0, 1, 3, 5, 9)[index % 5]
        row["advanced"] = int(row["stage"] == "III")
    for rows in tables.values():
        rows[0]["nausea"] = 10  # in the same bar as 9
    for row in few(virus="hiv", age=120):
        tables[row["id"][0]] += [dict(row), dict(row)]
    dictionary = DICTIONARY.format(differences="pad" if seed % 2 else "log")
    return Federation(folder / str(seed), dictionary, tables, c={"min_people": limit}), limit


def drawn_visits(folder: Path, seed: int) -> Federation:
    """Two visits, which a few people miss. A few have an extreme weight, and a few of the smokers a graft."""
    rng = random.Random(seed)
    people = [_person(f"{'abc'[n % 3]}{n}", rng) | {"weight": rng.uniform(60, 61)} for n in range(90)]
    absent, heavy = (rng.sample(people, rng.randint(1, 4)) for _ in range(2))
    for row in heavy:
        row["weight"] = 160

    smokers = [row for row in people if row["smoker"] == "yes"]
    others = [row for row in people if row["smoker"] == "no"]
    for row in others[:20] + smokers[:2]:
        row["grafts"] = rng.randint(1, 3)

    rows = [row | {"stage": visit} for row in people for visit in ("I", "II") if visit == "I" or row not in absent]
    tables = {site: [row for row in rows if row["id"][0] == site] for site in "abc"}
    return Federation(folder / "visits", DICTIONARY.format(differences="pad" if seed % 2 else "log"), tables)


def drawn_trial(folder: Path, seed: int) -> Federation:
    """A padded trial whose arms lack a few weights. The dose is high at two sites, and varies at only one.

    Only one site compares stage I with another stage. Only three smokers with hepatitis are ill. Only two people
    whose `grafts` and `advanced` are both 0 had a robot. Only at one site, those who don't smoke have any pain.
    """
    rng = random.Random(seed)
    tables = {site: [_person(f"{site}{n}", rng) for n in range(50)] for site in "abcde"}
    for row in tables["a"] + tables["b"][:25]:
        row["dose"] = 20
    stages = {"a": ("I", "II"), "e": ("I",)}
    for row in chain(*tables.values()):
        row["stage"] = rng.choice(stages.get(row["id"][0], ("II", "III")))

    smokers = [row for row in chain(*tables.values()) if row["smoker"] == "yes"]
    others = [row for row in chain(*tables.values()) if row["smoker"] == "no"]
    for row in rng.sample(smokers, 6) + rng.sample(others, rng.randint(1, 4)):
        row["weight"] = None
    for index, row in enumerate(row for row in smokers if row["virus"] == "hbv"):
        row["ill"] = "yes" if index in (0, 10, 20) else "no"
    for index, row in enumerate(chain(*tables.values())):
        row["grafts"], row["advanced"] = int(index % 3 == 0), int(index % 5 == 0)
        has_robot = index % 2 if row["grafts"] or row["advanced"] else index in (4, 104)
        row["robot"] = "yes" if has_robot else "no"
        row["pain"] *= row["smoker"] == "yes" or row["id"][0] == "a"
    return Federation(folder / "trial", DICTIONARY.format(differences="pad"), tables)


def _person(name: str, rng: random.Random) -> Row:
    smoker = rng.choice(("no", "yes"))
    pain, fatigue = rng.randint(0, 9), rng.randint(0, 9)
    row = {"id": name, "age": rng.randint(32, 79), "weight": rng.uniform(60, 99), "height": rng.uniform(130, 190)}
    row |= {"days": rng.randint(1, 90), "albumin": rng.uniform(30, 50), "dose": rng.randint(0, 1)}
    row |= {"pain": pain, "fatigue": fatigue, "score": pain + fatigue}
    row |= {"grafts": 0, "virus": rng.choice(("none", "none", "hbv")), "stage": rng.choice(("I", "II"))}
    return row | {"robot": "no", "smoker": smoker, "cough": smoker, "statin": smoker, "ill": rng.choice(("no", "yes"))}


def _readings(study: Federation, questions: list[Any], *, may_be_refused: bool) -> Iterator[Reading]:
    for question in questions:
        analysis = question(study.study)
        analysis = replace(analysis, **RISK_MODELS.get(analysis.kind, {}))
        try:
            result = study.run(analysis)
        except OperatorError:
            if not may_be_refused:
                raise
        else:
            yield Reading(study, analysis, result)


def readings(folder: Path, seed: int) -> Iterator[Reading]:
    """Ask every question on each kind of table."""
    study, _ = drawn(folder, seed)
    yield from _readings(study, ORDINARY_QUESTIONS, may_be_refused=False)
    yield from _readings(study, RISKY_QUESTIONS, may_be_refused=True)
    yield from _readings(drawn_visits(folder, seed), QUESTIONS_ON_VISITS, may_be_refused=True)

    trial = drawn_trial(folder, seed)
    yield from _readings(trial, [partial(plan.statistics, by="smoker", columns=["weight"])], may_be_refused=False)
    yield from _readings(trial, [partial(plan.regression, formula="ill ~ smoker + virus")], may_be_refused=False)
    cox_models = [partial(plan.regression, formula=f"Surv(days, ill) ~ {term}") for term in ("I(dose > 10)", "stage")]
    yield from _readings(trial, cox_models, may_be_refused=True)
    yield from _readings(trial, [partial(plan.regression, formula=formula) for formula in CORNERS], may_be_refused=True)


def faults_in_one_result(folder: Path, seed: int) -> Iterator[str]:
    """Yield what any combination of one result's counts and sums discloses."""
    for reading in readings(folder, seed):
        yield from reading.disclosures()


def other_faults(folder: Path, seed: int) -> Iterator[str]:
    """Yield what two results disclose together, and what numbers disclose that are no sums."""
    study, limit = drawn(folder, seed)
    yield from _of_two_results(study, limit, pads=bool(seed % 2))
    for kind, options in RISK_MODELS.items():
        model = replace(plan.risk_model(study.study, kind, "ill ~ virus + robot + stage", hold_out=False), **options)
        yield from _of_risk_model(study, model, limit)
    yield from _of_survival(study, limit)
    yield from _of_calibration(study, limit)

    rows_before = study.fit("ill ~ age").rows
    study.tables["b"].append(_person("new", random.Random(0)))
    study.write("b")
    study.release = 2
    if study.fit("ill ~ age").rows != rows_before:
        yield "one new row has entered"


def _of_two_results(study: Federation, limit: int, *, pads: bool) -> Iterator[str]:
    formulas = ("ill ~ age", "ill ~ age + weight", "ill ~ height", "ill ~ smoker", "ill ~ smoker + albumin")
    questions = [plan.statistics, *(partial(plan.regression, formula=formula) for formula in formulas)]
    row_sets: list[tuple[str, np.ndarray, Reading]] = []
    for reading in _readings(study, questions, may_be_refused=True):
        row_sets += [(name, rows, reading) for name, rows in reading.row_sets.items() if rows.any()]

    for (name, rows, _), (other_name, other_rows, later) in combinations(row_sets, 2):
        differing = rows ^ other_rows
        if 0 < len(np.unique(later.people[differing])) < limit and (pads or not later.result.near):
            yield f"{name} and {other_name} differ by too few people"
        if np.array_equal(differing, later.sites == "d"):
            yield f"{name} minus {other_name} is a site's totals"


def _of_survival(study: Federation, limit: int) -> Iterator[str]:
    result = study.run(plan.survival(study.study, "Surv(days, ill) ~ smoker", where='virus != "hiv"'))
    for curve in result.curves:
        at_risk = [curve.rows, *(point.at_risk for point in curve.points), 0]
        if any(0 < earlier - later < limit for earlier, later in pairwise(at_risk)):
            yield "a curve shows a small count"


def _of_calibration(study: Federation, limit: int) -> Iterator[str]:
    fit = study.run(plan.regression(study.study, "ill ~ age", where="age < 75 & grafts == 0", site_effects=True))
    tenths = [total["performance/tenths"][0].sum(0) for total in study.sums if "performance/tenths" in total]
    if tenths[0].std() > 1e-6 or any("performance/cells" in total for total in study.sums):
        yield "risks show the sites' intercepts"
    for one in (*study.fit("ill ~ age").performance.calibration, *fit.performance.calibration):
        if one.rows * min(one.observed, 1 - one.observed) < limit - 0.25:  # tenths have rounded numbers of rows
            yield "the calibration gives a small count of events"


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


SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed == 1 else pytest.mark.release) for seed in range(6)]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_combination_within_a_result_isolates_a_few_people_or_a_site(tmp_path: Path, seed: int):
    assert [*faults_in_one_result(tmp_path, seed)] == []


@pytest.mark.parametrize("seed", SEEDS)
def test_no_two_results_and_no_rounded_number_show_a_few_people(tmp_path: Path, seed: int):
    assert [*other_faults(tmp_path, seed)] == []


@pytest.mark.parametrize("formula", [*CORNERS, "Surv(days, ill) ~ pain * smoker"])
def test_a_group_that_only_the_reference_of_an_interaction_describes_is_guarded(tmp_path: Path, formula: str):
    trial = drawn_trial(tmp_path, seed=0)
    with pytest.raises(OperatorError, match="leave out"):
        trial.run(plan.regression(trial.study, formula))
    assert trial.run(plan.regression(trial.study, "ill ~ age * smoker + age * weight")).sites == 5


def test_the_search_finds_what_trying_every_group_finds():
    rng = np.random.default_rng(0)
    found: list[bool] = []
    for _ in range(40):
        sums = (rng.random((4, 9)) < 0.6).astype(float)
        rank = np.linalg.matrix_rank(sums)
        loses_rank = (np.linalg.matrix_rank(np.delete(sums, pair, 1)) < rank for pair in combinations(range(9), 2))
        found.append(bool(isolated_people(sums, limit=3)))
        assert found[-1] == any(loses_rank)
    assert 5 < sum(found) < 35

    total, group = [1, 1, 1, 1, 1, 1], [1, 1, 1, 1, 0, 1]
    assert isolated_sites(np.array([total, group], float), np.array([*"aabbcc"])) == ["c"]


def _only(size: int) -> Callable[..., Any]:
    """`Counts.small` that ignores sites or people."""
    return lambda self, sites=2: (self.people > 0) & ((self.people < self.limit) if size else (self.sites < sites))


def _count_rows(self: SiteData, cells: Any, count: Any = SiteData.count) -> torch.Tensor:
    return count(self, cells)[:, [1, 1, 2, 3]]


def _judge(keep: int) -> Callable[..., Any]:
    """A `find_usable_and_near` that finds all widespread sets usable, or none near."""

    def judge(total: torch.Tensor, sets: Counts, judge: Any = differences.find_usable_and_near) -> Any:
        used, near = judge(total, sets)
        return (used, near & False) if keep == 0 else (sets.has_enough_people_for_sum, near)

    return judge


def _without(kind: str, cells: Any = Regression.cells) -> Callable[..., Any]:
    return lambda self, data: {key: masks for key, masks in cells(self, data).items() if key[0] != kind}


def _nobody_differs(self: SiteData, *arguments: Any, differing: Any = SiteData.differing) -> Any:
    return [rows & False for rows in differing(self, *arguments)]


def _unmerged(self: Network, model: Any, data: SiteData, compute: Any = Network.compute) -> Any:
    return compute(self, model | {"merged": torch.arange(model["merged"].shape[1]).expand_as(model["merged"])}, data)


def _missing_without_rests(census: Any, published: Any = missing_values.published_counts, **_: Any) -> Any:
    return published(census, has_flow_chart=False, unused_rows=None)


def _varied_only_with_hidden_bars(
    self: SiteData, name: str, rows: Any, usual: int = 1, own: Any = SiteData.unusual
) -> Any:
    return rows if usual == 2 else own(self, name, rows, usual)


def _all_published_lines(table: Counts, published: torch.Tensor, **_: Any) -> torch.Tensor:
    return table.rows[:-1, :-1].masked_fill(~published[:, None], statistics.HIDDEN)


def _cells_without_strata(self: Regression, data: SiteData, cells: Any = Regression.cells) -> Any:
    with patch.object(Design, "strata", lambda self, columns, rows: np.zeros(rows, int)):
        return cells(self, data)


def _nothing(*_: Any, **__: Any) -> None:
    return None


def _no_causes(*_: Any, **__: Any) -> Iterator[Any]:
    return iter(())


def _crossed_with_all_rows(self: Regression, data: SiteData, cells: Any = Regression.cells) -> Any:
    """No category by outcome looks small. The counts by level, which would be wrong, are suppressed."""
    rows = data.rows["complete"]
    instead = {"crossed": rows, "unused rows": rows & (np.cumsum(rows) == 1)}
    by_key = cells(self, data).items()
    return {key: [instead[key[0]]] * len(masks) if key[0] in instead else masks for key, masks in by_key}


def _all_compared(categories: Any, strata: Any, divisions: Any = comparisons._divisions) -> Any:
    return [(np.any(categories, 0), np.any(categories, 0)) for _ in divisions(categories, strata)]


Guards = dict[str, tuple[int, Any, str, Any]]  # a seed that shows it, and what replaces the guard
GUARDS_OF_ONE_RESULT: Guards = {
    "limit of people": (0, Counts, "small", _only(0)),
    "limit of sites": (0, Counts, "small", _only(1)),
    "people, not rows": (0, SiteData, "count", _count_rows),
    "complements": (0, Counts, "with_complements", lambda self, hidden: hidden),
    "complements with padding": (1, Counts, "with_complements", lambda self, hidden: hidden),
    "refusals": (0, Counts, "cause_if_small", _no_causes),
    "nearly constant numbers": (0, SiteData, "unusual", lambda self, name, rows, usual=1: rows),
    "numbers with nearly two values": (0, SiteData, "unusual", _varied_only_with_hidden_bars),
    "rare values within bars": (0, statistics, "_moments_divide_bars", lambda *_: False),
    "variation within strata": (0, Regression, "cells", _cells_without_strata),
    "numbers by outcome": (0, Regression, "cells", _without("beyond")),
    "corners of interactions": (0, Regression, "cells", _without("corners")),
    "curves through few values": (0, Regression, "cells", _without("curve")),
    "performance with few risks": (0, performance, "reveals_small_cell", _nothing),
    "tables by outcome": (0, statistics, "_without_small_lines", _all_published_lines),
    "terms by outcome": (0, Regression, "cells", _crossed_with_all_rows),
    "derived numbers": (0, guards, "dominated_numbers", _no_causes),
    "relations between terms": (0, relations, "causes", _no_causes),
    "nearly constant outcomes": (0, Regression, "cells", _without("varied")),
    "people at two visits": (0, SiteData, "differing", _nobody_differs),
    "visits in a regression": (0, Regression, "cells", _without("apart")),
    "extreme values": (0, statistics, "is_dominated", lambda *_: False),
    "hidden in all groups": (0, table_one, "_hide_across_groups", _nothing),
    "missing values in a flow chart": (0, missing_values, "published_counts", _missing_without_rests),
    "totals padded with their groups": (0, table_one.Table, "groups_of_totals", lambda self: {}),
    "levels compared within sites": (0, comparisons, "_divisions", _all_compared),
    "one site in a flow chart": (0, selection, "CELL_SITES", 1),
    "variation within sites": (0, comparisons, "_at_few_sites", lambda compared, _: compared.people < 0),
}
OTHER_GUARDS: Guards = {
    "leaf values": (0, tree_tensors, "blur_log_odds", lambda values, *_: values),
    "curve values": (0, curves, "blur_log_odds", lambda values, *_: values),
    "categories of a network": (0, Network, "compute", _unmerged),
    "rounded counts of curves": (0, survival, "_round_to_limit", lambda counts, limit: counts),
    "options": (0, RiskModel, "check_options", _nothing),
    "warning of near sets": (0, differences, "find_usable_and_near", _judge(0)),
    "padding": (1, differences, "find_usable_and_near", _judge(0)),
    "totals of a site": (0, differences, "find_usable_and_near", _judge(1)),
    "frozen rows": (0, Memory, "frozen_table", lambda self: {}),
}


@pytest.mark.release
@pytest.mark.parametrize("guard", GUARDS_OF_ONE_RESULT)
def test_the_combinations_show_a_missing_guard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, guard: str):
    seed, *replacement = GUARDS_OF_ONE_RESULT[guard]
    monkeypatch.setattr(*replacement)
    assert "isolate" in next(faults_in_one_result(tmp_path, seed), "")


@pytest.mark.release
@pytest.mark.parametrize("guard", OTHER_GUARDS)
def test_the_other_checks_notice_a_missing_guard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, guard: str):
    seed, *replacement = OTHER_GUARDS[guard]
    monkeypatch.setattr(*replacement)
    assert next(other_faults(tmp_path, seed), None)
