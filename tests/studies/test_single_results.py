"""Single results that would show one person although each of their groups is large."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan

from .federation import Federation, Row

pytestmark = pytest.mark.slow

DICTIONARY = """
name = "made"
differences = "log"
outcome = "ill"
person = "id"
[columns]
id = { type = "text" }
group = { categories = ["A", "B"] }
cost = { range = [0, 1000000] }
ill = { type = "yes/no" }
"""


def made(folder: Path, rows: list[Row]) -> Federation:
    tables = {site: [row for row in rows if row["id"] % 3 == n] for n, site in enumerate("abc")}
    return Federation(folder, DICTIONARY, tables)


@pytest.mark.parametrize(("family", "usual"), [("linear", 0), ("linear", 3000), ("poisson", 3000)])
def test_a_regression_does_not_give_the_only_unusual_outcome_of_a_category(tmp_path: Path, family: str, usual: int):
    rows = [{"id": n, "group": "AB"[n >= 60], "cost": 1000 * n if n >= 60 else usual} for n in range(120)]
    rows[11]["cost"] = 17000
    with pytest.raises(OperatorError, match="in a category of group, the group whose outcome is not"):
        made(tmp_path, rows).fit("cost ~ group", family)


@pytest.mark.parametrize("extreme", [0, 1, 4, 8])
def test_mean_and_deviation_do_not_give_a_few_extreme_values(tmp_path: Path, extreme: int):
    rows = [{"id": n, "cost": 873456.78 if n < extreme else 100 + 7 * n} for n in range(120)]
    cost = made(tmp_path, rows).stats().columns["cost"]
    assert (cost.mean is None, cost.deviation is None) == (0 < extreme < 5,) * 2 and cost.quartiles


@pytest.mark.parametrize(("absent", "ill"), [(0, 20), (1, None), (5, 15)])
def test_two_visits_do_not_show_the_few_who_missed_one(tmp_path: Path, absent: int, ill: int | None):
    visits = [(n, "A") for n in range(60)] + [(n, "B") for n in range(absent, 60)]
    rows = [{"id": n, "group": visit, "ill": "yes" if n < 20 else "no"} for n, visit in visits]
    assert made(tmp_path, rows).stats().columns["group"].by_outcome["B"]["yes"] == ill


@pytest.mark.parametrize("formula", ["cost ~ ill", "ill ~ cost"])
def test_a_regression_does_not_describe_the_person_with_an_extreme_value(tmp_path: Path, formula: str):
    rows = [{"id": n, "cost": 100 + 7 * n if n else 873456.78, "ill": ("no", "yes")[n % 2]} for n in range(120)]
    study = made(tmp_path, rows)
    with pytest.raises(OperatorError, match=r"nearly all variation of cost .* use its logarithm"):
        study.fit(formula)
    assert study.fit(formula.replace("cost", "cut(cost, [500])")).rows == 120
    assert study.fit(formula.replace("cost", "log(cost)")).rows == 120
    assert study.run(plan.regression(study.study, formula, where="cost < 1000")).rows == 119
    with pytest.raises(OperatorError, match=r"one side of cost < 1000 .* move that limit"):
        study.fit(formula.replace("cost", "pmin(cost, 1000)"))


@pytest.mark.parametrize(("absent", "change", "shown"), [(1, 0, False), (4, 0, False), (5, 0, True), (1, 3, True)])
def test_tables_and_regressions_by_visit_do_not_show_the_few_who_missed_one(
    tmp_path: Path, absent: int, change: int, shown: bool
):
    visits = [(n, "A") for n in range(60)] + [(n, "B") for n in range(absent, 60)]
    rows = [{"id": n, "group": visit, "cost": 9000 * n + change * n * (visit == "B")} for n, visit in visits]
    study = made(tmp_path, rows)
    by_visit = plan.statistics(study.study, by="group", columns=["cost"])
    if absent >= 5:
        assert all(group.columns["cost"].mean for group in study.run(by_visit).groups)
    else:
        with pytest.raises(OperatorError, match=r"nearly the same people.* with --where"):
            study.run(by_visit)
        assert study.run(plan.statistics(study.study, by="group", where="group == 'B'")).rows == 60 - absent
    with nullcontext() if shown else pytest.raises(OperatorError, match="same outcome in two categories of group"):
        study.fit("cost ~ group")


def test_an_outcome_that_is_copied_to_each_visit_has_no_standard_error(tmp_path: Path):
    rows = [{"id": n, "group": visit, "cost": 9000 * n} for n in range(60) for visit in "AB"]
    with pytest.raises(OperatorError, match="no standard error"):
        made(tmp_path, rows).fit("cost ~ group")


def test_odds_without_a_constant_are_not_called_ratios(tmp_path: Path):
    rows = [{"id": n, "group": "AB"[n >= 60], "ill": "no" if n % (4 if n < 60 else 5) else "yes"} for n in range(120)]
    fit = made(tmp_path, rows).fit("ill ~ 0 + group")
    assert [one.ratio for one in fit.estimates] == pytest.approx([15 / 45, 12 / 48]) and not fit.tests
    assert all(one.label.endswith("(odds, not a ratio)") for one in fit.estimates)
