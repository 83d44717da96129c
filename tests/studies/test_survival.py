"""Kaplan-Meier curves show only rounded counts, state sharp bounds, and are drawn as a journal expects."""

import random
import re
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import stats

from murmur.studies import plan
from murmur.web.paper.survival import survival_parts
from murmur.web.paper.survival_plot import survival_plot

from .federation import Federation

pytestmark = pytest.mark.slow

Person = tuple[float, bool]  # the time, and whether it is that of the event


def curve_of(folder: Path, people: list[Person], unit: str = "days", times: tuple[float, ...] = ()) -> Any:
    dictionary = f"""
    name = "trial"
    [columns]
    time = {{ unit = "{unit}", range = [0, 4000] }}
    died = {{ type = "yes/no" }}
    """
    rows = [{"time": time, "died": "yes" if died else "no"} for time, died in people]
    sites = Federation(folder, dictionary, {f"s{site}": rows[site::3] for site in range(3)})
    return sites.run(plan.survival(sites.study, "Surv(time, died) ~ 1", times=times))


def exact_survival(people: list[Person], time: float) -> float:
    censored = stats.CensoredData.right_censored([time for time, _ in people], [not died for _, died in people])
    return float(stats.ecdf(censored).sf.evaluate(time))


def test_tables_with_the_same_rounded_counts_have_the_same_curve_and_reach_its_bounds(tmp_path: Path):
    """Both have 100 people and 20 events. Until day 1, about 10 have the event and about 10 are censored."""
    worst = [(0.2, False)] * 12 + [(0.8, True)] * 12 + [(3000, True)] * 8 + [(3000, False)] * 68
    best = [(0.2, True)] * 8 + [(0.8, False)] * 8 + [(3000, True)] * 12 + [(3000, False)] * 72
    result = curve_of(tmp_path / "worst", worst)
    assert result.to_dict() == curve_of(tmp_path / "best", best).to_dict()

    point = result.curves[0].at(1)
    assert point.bounds == pytest.approx((1 - 12 / 88, 1 - 8 / 100))
    assert point.bounds == pytest.approx((exact_survival(worst, 1), exact_survival(best, 1)))
    assert point.survival == pytest.approx(1 - 10 / 95)


def test_bounds_use_the_total_of_events_and_events_at_a_time_of_the_grid(tmp_path: Path):
    """The 8 events are rounded to 10, which is too many. At least 6 of them follow 18 to 22 censorings."""
    people = [(11, False)] * 20 + [(12, True)] * 8 + [(24, False)] * 72
    point = curve_of(tmp_path, people, "months").curves[0].at(12)
    assert point.survival == pytest.approx(1 - 8 / 80)
    assert point.bounds == pytest.approx((1 - 8 / 78, (1 - 2 / 100) * (1 - 6 / 80)))


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize("seed", range(12))
def test_bounds_hold_with_and_without_ties(tmp_path: Path, seed: int):
    rng = random.Random(seed)
    decimals = seed % 2
    people = [(round(rng.expovariate(1 / 8), decimals), rng.random() < 0.5) for _ in range(rng.randint(45, 150))]
    for point in curve_of(tmp_path, people).curves[0].points:
        lowest, highest = point.bounds
        assert lowest - 1e-12 <= exact_survival(people, point.time) <= highest + 1e-12
        assert lowest - 1e-12 <= point.survival <= highest + 1e-12


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("unit", "end", "ticks", "title"),
    [
        ("days", 90, [0, 30, 60, 90], "time, days"),
        ("days", 1620, [0, 365, 730, 1095, 1460], "Time, years of 365 days"),
        ("months", 24, [0, 3, 6, 9, 12, 15, 18, 21, 24], "time, months"),
        ("months", 60, [0, 12, 24, 36, 48, 60], "Time, years"),
        ("hours", 240, [0, 50, 100, 150, 200], "time, hours"),
    ],
)
def test_curves_and_bands_are_steps_over_round_ticks(
    tmp_path: Path, unit: str, end: float, ticks: list[float], title: str
):
    people = [(time, True) for time in np.linspace(1, end, 40).tolist()] + [(end, False)] * 60
    result = curve_of(tmp_path, people, unit)
    svg = str(survival_plot(result))
    assert result.ticks == ticks
    assert f">{title}<" in svg

    band, line = re.findall(r'd="M([\d. L]+L[\d. ]+)[ZM]', svg)
    for path in (band, line):
        corners = [corner.split() for corner in path.split("L")]
        assert all(x == next_x or y == next_y for (x, y), (next_x, next_y) in pairwise(corners))


def test_a_stated_time_without_a_value_says_why(tmp_path: Path):
    people = [(100, True)] * 20 + [(1500, False)] * 75 + [(2000, False)] * 5
    result = curve_of(tmp_path, people, times=(365, 1825))
    table: Any = [*survival_parts(result)][1]
    one_year, five_years, _, *at_risk = table.rows[4:]
    assert (one_year[0], one_year[1][:4], one_year[2]) == ("  1 year (365 days)", "80.0", "2.1")
    assert five_years == ["  5 years (1825 days)", "too few at risk", "–"]
    assert [row[1] for row in at_risk] == ["80", "–"]

    notes = " ".join(result.notes)
    assert "is at least 50, the error is at most 2.1 percentage points" in notes
    assert "fewer than about 10 people remain at risk" in notes
    assert "no value after 1460 days" in notes
