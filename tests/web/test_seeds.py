"""Statistics over seeds, and their table in every format."""

import math
from dataclasses import replace
from xml.etree import ElementTree

import pytest
from scipy import stats

from murmur.web.curves import stacked_curves
from murmur.web.paper.parts import Table
from murmur.web.paper.report import section_html
from murmur.web.paper.seed_statistics import Measurement, Scoring, SeedRun, one_per_round, summarize
from murmur.web.paper.seeds import chart_series, seeds_section, why_unusable
from murmur.web.paper.table_formats import section_latex, section_markdown, section_text, split_tables

ACCURACY = Scoring(metric="accuracy", lower_is_better=False)
CURVES = {
    "a": [(0.1, 0.5, 0.60), (0.1, 0.7, 0.70), (0.1, 0.6, 0.83)],
    "b": [(0.1, 0.7, 0.65), (0.1, 0.6, 0.74), (0.1, 0.8, 0.90)],
}


def run(algorithm: str, seed: int, values: tuple[float, ...]) -> SeedRun:
    """A run whose rounds cost 1,000 bytes each."""
    return SeedRun(algorithm=algorithm, seed=seed, curve=[Measurement(n, v, 1000 * n) for n, v in enumerate(values)])


RUNS = [run(name, seed, values) for name, curves in CURVES.items() for seed, values in enumerate(curves)]


def rows(runs: list[SeedRun], scoring: Scoring = ACCURACY) -> list[dict[str, str]]:
    table = seeds_section(runs, scoring).parts[0]
    assert isinstance(table, Table)
    return [dict(zip(table.rows[0], row, strict=True)) for row in table.rows[1:]]


def test_intervals_are_those_of_the_one_sample_and_the_paired_t_test() -> None:
    a, b = summarize([*RUNS[:3], *reversed(RUNS[3:])], ACCURACY)  # pairs are by seed, not by position
    final_a, final_b = ([curve[-1] for curve in CURVES[name]] for name in "ab")
    assert a.value and b.difference and a.difference is None
    assert a.value.interval == pytest.approx(tuple(stats.ttest_1samp(final_a, 0).confidence_interval(0.95)))
    assert b.difference.interval == pytest.approx(tuple(stats.ttest_rel(final_b, final_a).confidence_interval(0.95)))
    assert (a.curve[1].mean, a.curve[1].lowest, a.curve[1].highest) == pytest.approx((0.6, 0.5, 0.7))


def test_one_seed_has_no_interval() -> None:
    assert rows([RUNS[0], RUNS[3]])[1] == {"Algorithm": "b", "Mean": "0.6500", "Difference": "+0.0500"}


def test_a_target_has_a_mean_only_if_all_seeds_reach_it() -> None:
    a, b = rows(RUNS, replace(ACCURACY, target=0.7))
    assert (a["Rounds to 0.7"], a["Bytes to 0.7"]) == ("only 2 of 3 seeds", "–")
    assert (b["Rounds to 0.7"], b["Bytes to 0.7"]) == ("1.3 ± 1.4", "1.3 ± 1.4 kB")  # rounds 1, 2 and 1
    assert rows(RUNS, replace(ACCURACY, target=0.95))[1]["Rounds to 0.95"] == "not reached"


@pytest.mark.parametrize(("lower", "best", "worst", "round"), [(False, 0.9, 0.5, 0), (True, 0.2, 9.5, 2)])
def test_the_direction_decides_best_worst_and_target(lower: bool, best: float, worst: float, round: int) -> None:
    scoring = Scoring(metric="m", lower_is_better=lower, target=0.3, best=True)
    eleven_clients = replace(run("a", 0, (0.5, 0.9, 0.2, 0.4)), client_values=range(11))  # a tenth is two of them
    arrival = scoring.first_at_target(eleven_clients)
    assert (scoring.value(eleven_clients), scoring.worst_tenth(eleven_clients)) == (best, worst)
    assert arrival and arrival.round == round


def test_a_failed_run_is_named_in_every_format_and_leaves_its_pair_out() -> None:
    runs = [*RUNS[:5], SeedRun(algorithm="b", seed=2, failure="out of memory")]
    b = rows(runs, replace(ACCURACY, target=0.5))[1]
    assert (b["Finished"], b["Rounds to 0.5"]) == ("2 of 3 seeds", "only 2 of 3 seeds")
    assert b["Difference"] == "+0.0450 ± 0.0635 (2 seeds)"
    for render in (section_text, section_latex, section_markdown, section_html):
        text = render(seeds_section(runs, ACCURACY))
        assert "b, seed 2, has no result: out of memory" in text and "cover only 2 of 3 seeds" in text


def test_an_algorithm_without_any_result_keeps_its_row() -> None:
    failed = [SeedRun(algorithm="a", seed=seed, failure="diverged") for seed in range(3)]
    a, b = rows([*failed, *RUNS[3:]])
    assert (a["Finished"], a["Mean"], b["Difference"]) == ("0 of 3 seeds", "–", "–")


def test_a_loss_that_is_not_finite_makes_the_accuracy_unusable() -> None:
    assert why_unusable({"accuracy": 0.1, "loss": math.nan}, "accuracy") == "it diverged, and its final loss is nan"
    assert "not measured" in why_unusable({"loss": 1.0}, "accuracy")


def test_a_curve_ends_with_its_shortest_seed() -> None:
    (summary,) = summarize([RUNS[0], run("a", 1, (0.1, 0.9))], ACCURACY)
    assert list(summary.curve) == [0, 1]


def test_of_the_points_of_one_round_the_first_counts_and_at_the_end_the_last() -> None:
    points = [Measurement(round, value) for value, round in enumerate((0, 0, 1, 1, 2, 2))]
    assert [point.value for point in one_per_round(points)] == [0, 2, 5]


def test_names_stay_text() -> None:
    name = r"[x]_1 & \input{y} 5% | <b>$"
    section = seeds_section([run(name, 0, (0.5,)), SeedRun(algorithm=name, seed=1, failure="two\n\nlines")], ACCURACY)
    latex = r"{[}x{]}\_1 \& \textbackslash{}input\{y\} 5\% \textbar{} \textless{}b\textgreater{}\$ & 1 of 2"
    assert latex in section_latex(section) and section_latex(section).isascii()
    assert r"| \[x\]\_1 &amp; \\input{y} 5% \| &lt;b&gt;&#36; | 1 of 2" in section_markdown(section)
    assert "two lines" in section_markdown(section) and "<b>" not in section_html(section)


def test_more_than_four_algorithms_get_more_charts_each_with_the_first() -> None:
    runs = [run(name, seed, (0.1, 0.2 + seed / 10)) for name in "abcde" for seed in range(2)]
    charts = chart_series(summarize(runs, ACCURACY))
    assert [[line.name for line in chart] for chart in charts] == [[*"abcd"], [*"ae"]]
    picture = ElementTree.fromstring(stacked_curves("<accuracy>", charts, x_label="round"))
    assert sum(element.get("class") == "band" for element in picture.iter()) == 6


def test_a_wide_table_continues_in_a_second_one() -> None:
    section = split_tables(seeds_section(RUNS, replace(ACCURACY, target=0.7)), width=50)
    headers = [part.rows[0] for part in section.parts if isinstance(part, Table)]
    assert headers == [("Algorithm", "Mean", "Difference"), ("Algorithm", "Rounds to 0.7", "Bytes to 0.7")]
