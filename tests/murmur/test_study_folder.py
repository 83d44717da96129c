"""`murmur study try` goes from tables to a report, shows what it guessed, and keeps corrections."""

import csv
import random
import re
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.study import LocalStudy
from murmur.study_folder import prepare_study
from murmur.tables.check import check_site
from murmur.tables.columns import Column, likely_events
from murmur.tables.read import read_table
from murmur.tables.study import load_mapping, load_mapping_and_dictionary, put_column

from ..command import Done, murmur

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples" / "study"
HEART = ("london.xlsx", "berlin.csv", "lyon.csv", "--from", "redcap_dictionary.csv", "--outcome", "ill")
TABLES = ("a.csv", "b.csv", "c.csv")


@pytest.fixture(autouse=True)
def pooled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> np.ndarray:
    """Works in a folder with the examples and with `TABLES`, and returns the age, weight and ill of those."""
    shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    draw = np.random.default_rng(1)
    rows: list[tuple[float, float, int]] = []
    for site, table in enumerate(TABLES):
        lines = ["site,id,age,weight,ill"]
        for person in range(60):
            age, weight = int(draw.integers(20, 90)), round(draw.normal(75, 10), 1)
            rows.append((age, weight, int(draw.random() < age / 110)))
            lines.append(f"{site},{person},{age},{weight},{rows[-1][2]}")
        Path(table).write_text("\n".join(lines) + "\n")
    return np.array(rows)


def try_study(*arguments: str, answers: str = "") -> Done:
    return murmur("study", "try", *arguments, "--out", "heart", answers=answers, terminal=bool(answers))


def replace_in(file: str, old: str, new: str) -> None:
    text = Path(file).read_text()
    assert old in text
    Path(file).write_text(text.replace(old, new, 1))


def change_column(table: str, position: int, change: Callable[[str], object]) -> None:
    header, *rows = csv.reader(Path(table).read_text().splitlines())
    for row in rows:
        row[position] = str(change(row[position]))
    Path(table).write_text("\n".join(",".join(row) for row in (header, *rows)))


def test_three_spreadsheets_become_a_report_after_one_confirmation():
    done = try_study(*HEART, "--formula", "ill ~ .", answers="y\n")
    assert done.code == 0 and done.out.count("[y/n]") == 1 and len(done.out.splitlines()) < 45
    for match in ("london: Cholesterol (mg/dL)", "g/L → mmol/L", "w → f", "assumed to be in mmol/L"):
        assert match in done.out.partition("[y/n]")[0]
    assert "4.47" in done.out and "2.76 to 7.25" in done.out  # men, as statsmodels fits the pooled tables
    assert "confirm" not in Path("heart/report/report.html").read_text()
    assert 'by = "ill"' in Path("heart/questions.toml").read_text()
    assert not any(site.unconfirmed for site in prepare_study(HEART[:3], "heart").sites)


def test_no_report_is_written_if_the_matches_are_rejected():
    done = try_study(*HEART, answers="n\n")
    assert done.code == 1 and "correct the maps in heart" in done.err and not Path("heart/report").exists()
    assert load_mapping(Path("heart/berlin.toml")).columns["age"].guess


@pytest.mark.release
def test_a_script_gets_a_report_that_names_the_guesses_until_it_confirms_them():
    assert "add --yes" in try_study(*HEART).out
    assert "check or confirm" in Path("heart/report/report.html").read_text()
    assert try_study(*HEART, "--yes").code == 0
    assert "check or confirm" not in Path("heart/report/report.html").read_text()


@pytest.mark.release
def test_without_a_dictionary_the_estimates_are_those_of_the_pooled_rows(pooled: np.ndarray):
    study = prepare_study(TABLES, "heart", outcome="ill")
    assert study.dictionary.person == "id" and "site" not in study.dictionary.columns
    table_one, fit = (result.to_dict() for result in study.report())

    inputs = np.column_stack([np.ones(len(pooled)), pooled[:, :2]])
    coefficients = np.zeros(3)
    for _ in range(20):
        risks = 1 / (1 + np.exp(-inputs @ coefficients))
        information = inputs.T * (risks * (1 - risks)) @ inputs
        coefficients += np.linalg.solve(information, inputs.T @ (pooled[:, 2] - risks))
    assert [estimate["coefficient"] for estimate in fit["estimates"]] == pytest.approx(coefficients)
    assert table_one["by"] == "ill"


@pytest.mark.release
def test_a_continuous_outcome_gets_a_linear_regression_and_a_table_without_groups():
    table_one, fit = prepare_study(TABLES, "heart", outcome="weight").report()
    assert (table_one.kind, fit.to_dict()["family"]) == ("statistics", "linear")


@pytest.mark.release
def test_the_event_of_two_codes_is_stated_in_a_script_and_asked_once_at_a_terminal():
    for table in TABLES:
        change_column(table, 4, lambda ill: int(ill) + 1)
    guessed = try_study(*TABLES, "--formula", "ill ~ age").out
    assert "The event is taken to be ill = 2" in guessed and "ill = 2: logistic regression" in guessed

    asked = try_study(*TABLES, "--formula", "ill ~ weight", answers="1\n").out
    assert "Which value of ill is the event: 1, 2?" in asked and "ill = 1: logistic regression" in asked
    assert prepare_study(TABLES, "heart").outcomes_without_event() == []


@pytest.mark.release
def test_a_named_event_is_kept_for_later_commands():
    for table in TABLES:
        change_column(table, 4, lambda ill: int(ill) + 1)
    try_study(*TABLES, "--formula", "ill ~ age", "--event", "1")
    assert "ill = 1: logistic regression" in try_study(*TABLES, "--formula", "ill ~ weight").out


@pytest.mark.release
def test_the_first_report_passes_over_row_numbers_follow_up_times_and_redundant_columns():
    rng = random.Random(0)
    for site in "abc":
        lines = ["rownames,patient_id,age,age_in_months,size,rfstime,died"]
        for row in range(1, 101):
            age, size = rng.randint(30, 80), rng.choice(["<=20", "20-50", ">50"])
            lines.append(f"{row},{site}{row},{age},{12 * age},{size},{rng.randint(1, 900)},{rng.randint(0, 1)}")
        Path(f"{site}.csv").write_text("\n".join(lines))

    study = prepare_study(["a.csv", "b.csv", "c.csv"], "first", outcome="died")
    answers = study.write_report()
    assert "rownames" not in study.dictionary.columns
    assert (answers.results[-1].formula, answers.results[-1].references) == ("died ~ age + size", {"size": "<=20"})
    assert [part.subject for part in answers.unanswered] == ["age_in_months in the regression on all columns"]

    (time,) = answers.crude.unanswered
    assert study.report([time.reason.split("'")[1].replace("…", "age")])[-1].family == "cox"


@pytest.mark.release
@pytest.mark.parametrize("term", ["site", "factor(site)", "(1 | site)"])
def test_the_centre_in_a_formula_gives_the_estimate_of_the_pooled_rows_with_that_term(term: str, pooled: np.ndarray):
    intercepts = np.eye(len(TABLES)).repeat(60, axis=0)
    slope = np.linalg.lstsq(np.column_stack([pooled[:, 0], intercepts]), pooled[:, 1])[0][0]

    formulas = ["weight ~ age", f"weight ~ {term} + age"]
    for _ in range(2):  # the second call reads the dictionary and the questions
        _, crude, adjusted = (
            result.to_dict() for result in prepare_study(TABLES, "heart", formulas=formulas).report(formulas)
        )
        assert not crude["site_effects"] and adjusted["site_effects"]
        assert adjusted["estimates"][-1]["coefficient"] == pytest.approx(slope)


@pytest.mark.release
def test_the_command_says_that_site_effects_replace_the_centre_but_not_its_interaction():
    refused = try_study(*TABLES, "--formula", "age ~ ill * site")
    assert " ".join(refused.err.split()).endswith("it is constant within each table: leave out that term")

    done = try_study(*TABLES, "--formula", "age ~ ill + site", "--family", "poisson")
    assert "site effects replace it" in done.out and "Poisson regression" in done.out


def test_wards_that_are_numbered_through_all_tables_are_no_other_unit_or_code():
    for number, table in enumerate(TABLES):
        change_column(table, 3, lambda weight, first=10**number: first + int(float(weight)) % 3)
    sites = prepare_study(TABLES, "heart", outcome="ill").sites
    assert not any(match.doubts for site in sites for match in site.columns.matches)


def test_a_column_that_a_site_never_recorded_fits_after_the_named_remedy():
    maps = [site.map for site in prepare_study(TABLES, "heart", outcome="ill").sites]
    replace_in("a.csv", "weight", "height")
    _, checks = check_site(*load_mapping_and_dictionary(maps[0]))
    assert any(check.message.endswith("add an empty column") for check in checks)

    header, *rows = Path("a.csv").read_text().splitlines()
    Path("a.csv").write_text("\n".join([f"{header},weight", *(f"{row}," for row in rows)]))
    _, checks = check_site(*load_mapping_and_dictionary(maps[0]))
    assert not any(check.level == "red" for check in checks)


def write_trial(rows_by_column: dict[str, Callable[[random.Random], object]], count: int = 100) -> list[dict]:
    """Replaces the tables by ones with these columns, and returns all rows."""
    rng = random.Random(0)
    rows = [{name: draw(rng) for name, draw in rows_by_column.items()} for _ in range(len(TABLES) * count)]
    for number, table in enumerate(TABLES):
        lines = [rows_by_column, *(row.values() for row in rows[number :: len(TABLES)])]
        Path(table).write_text("\n".join(",".join(map(str, line)) for line in lines))
    return rows


def report_table(name: str) -> list[list[str]]:
    (file,) = Path("heart/report").glob(name)
    return [[cell.strip() for cell in row] for row in csv.reader(file.read_text("utf-8-sig").splitlines())]


@pytest.mark.release
def test_the_first_report_counts_codes_by_level_and_has_no_model_of_all_columns():
    rows = write_trial(
        {
            "age": lambda rng: round(rng.gauss(60, 9), 2),
            "score": lambda rng: rng.choice([70, 80, 90]),
            "sex": lambda rng: rng.randint(0, 1),
            "late": lambda rng: rng.choice(["", round(rng.gauss(5, 1), 2)]),
            "obsmonths": lambda rng: rng.randint(1, 90),
            "status": lambda rng: rng.choices([0, 7, 9], [50, 3, 47])[0],
        }
    )
    done = try_study(*TABLES, "--outcome", "status", "--event", "7 or 9", "--yes")
    assert "complete rows" not in done.out
    assert "obsmonths – it looks like a follow-up time" in done.out
    assert prepare_study(TABLES, "heart").dictionary.columns["sex"].categories == ("0", "1")
    assert "Table 1 by" not in done.out and "on one machine" in Path("heart/report/report.html").read_text()

    table = report_table("1-table*.csv")
    start = [row[:1] for row in table].index(["score, n (%)"]) + 1
    for code, (label, _, alive, dead, *_) in zip((70, 80, 90), table[start:], strict=False):
        counts = Counter(row["status"] > 0 for row in rows if row["score"] == code)
        assert (label, alive.split()[0], dead.split()[0]) == (str(code), str(counts[False]), str(counts[True]))


@pytest.mark.parametrize(
    ("missing_ill", "missing_healthy", "is_suppressed"), [(1, 1, True), (2, 18, True), (9, 9, False)]
)
def test_crude_counts_do_not_reveal_the_missing_values_that_table_one_suppresses(
    missing_ill: int, missing_healthy: int, is_suppressed: bool
):
    outcomes = iter([1] * missing_ill + [0] * missing_healthy + [0, 1] * 150)
    blanks = iter([True] * (missing_ill + missing_healthy))
    write_trial(
        {
            "age": lambda rng: round(rng.gauss(60, 9), 2),
            "stage": lambda rng: "" if next(blanks, False) else rng.choice(["I", "II"]),
            "ill": lambda rng: next(outcomes),
        }
    )
    try_study(*TABLES, "--outcome", "ill")

    counts = {row[0]: row[1] for row in report_table("2-crude.csv") if len(row) > 1}
    _, age_record, stage_record = report_table("2-values.csv")
    assert counts["age"].endswith("/300") and age_record[0] == "300"
    assert ("The report rounds" in try_study(*TABLES, "--formula", "ill ~ .").out) == is_suppressed
    if is_suppressed:
        assert (counts["stage"], counts["I"], counts["II"], stage_record[:2]) == ("suppressed", "", "", ["", ""])
    else:
        assert counts["stage"].endswith("/282") and "/" in counts["II"]


@pytest.mark.parametrize(("cell", "kind", "number"), [("60.667", "number", 60.667), ('"1,250"', "whole", 1250)])
def test_the_range_of_the_other_tables_decides_between_decimals_and_thousands(cell: str, kind: str, number: float):
    cells = iter([cell])
    write_trial({"dose": lambda rng: next(cells, rng.randint(0, int(number))), "ill": lambda rng: rng.randint(0, 1)})
    folder = prepare_study(TABLES, "heart", outcome="ill")

    _, (dose, _) = check_site(*load_mapping_and_dictionary(folder.sites[0].map))
    assert (folder.dictionary.columns["dose"].type, dose.values[0]) == (kind, number)


def test_a_row_number_is_left_out_in_any_position():
    numbers = iter(range(1, 301))
    write_trial({"age": lambda rng: rng.randint(20, 90), "obs": lambda rng: next(numbers)})
    assert [*prepare_study(TABLES, "heart", outcome="age").dictionary.columns] == ["age"]


@pytest.mark.parametrize(("cells", "is_code"), [([97], False), ([97, 1, 1, 97], True), ([99], True)])
def test_one_high_value_that_resembles_a_rare_code_is_a_value(cells: list[int], is_code: bool):
    first_cells = iter(cells)
    write_trial({"stay": lambda rng: next(first_cells, rng.randint(1, 60)), "age": lambda rng: rng.randint(20, 70)})
    assert ("stay" in prepare_study(TABLES, "heart", outcome="age").unusable_columns()) == is_code


@pytest.mark.release
def test_the_advice_about_overdispersion_can_be_followed_with_the_same_command():
    arguments = (*TABLES, "--formula", "age ~ ill", "--family", "poisson")
    (remedy,) = re.findall(r"too\s+narrow.*?(--\w+)\s+(\w+)", try_study(*arguments).out, re.DOTALL)
    followed = try_study(*arguments, *remedy)
    assert followed.code == 0 and "narrow" not in followed.out


def test_a_term_with_a_spreadsheets_errors_is_refused_until_they_are_corrected():
    for table in TABLES:
        change_column(table, 3, lambda weight: "#NAME?" if float(weight) > 70 else weight)
    with pytest.raises(OperatorError, match=r"spreadsheet's errors, such as #NAME\?, in \d+ of its cells: correct the"):
        prepare_study(TABLES, "heart", formulas=["ill ~ weight"])

    for table in TABLES:
        change_column(table, 3, lambda weight: weight.replace("#NAME?", "80.5"))
    assert prepare_study(TABLES, "heart", formulas=["ill ~ weight"]).dictionary.columns["weight"].type == "number"


def test_the_likely_event_is_not_the_category_that_begins_with_a_negation():
    assert likely_events(Column(categories=("moderate or severe", "none or mild"))) == ["moderate or severe"]


@pytest.mark.release
def test_rows_without_an_outcome_do_not_make_crude_counts_safe():
    outcomes = iter([1] * 2 + [0] * 18 + [""] * 12 + [0, 1] * 150)
    blanks = iter([True] * 20)
    write_trial(
        {
            "stage": lambda rng: "" if next(blanks, False) else rng.choice(["I", "II"]),
            "ill": lambda rng: next(outcomes),
        }
    )
    assert prepare_study(TABLES, "heart", outcome="ill").write_report().crude.uncounted == ["ill ~ stage"]


@pytest.mark.release
def test_codes_that_a_regression_or_the_groups_use_as_numbers_are_not_counted_by_level():
    write_trial({name: lambda rng: rng.randint(0, 4) for name in ("score", "dose", "grade")})
    formulas = ["score ~ dose + factor(grade)"]
    folder = prepare_study(TABLES, "heart", formulas=formulas)
    assert [*folder.write_report(formulas, counts_codes=True).results[0].columns] == ["score", "dose", "factor(grade)"]

    study = LocalStudy(folder.dictionary_file, [site.map for site in folder.sites])
    with pytest.raises(OperatorError, match="the groups are made from the levels of grade"):
        study.stats(columns=["factor(grade)"], by="grade > 2")


def test_seven_codes_are_categories_only_if_their_name_says_that_they_have_no_order():
    write_trial({name: lambda rng: rng.randint(1, 7) for name in ("Race", "cell_type", "visits", "age")})
    columns = prepare_study(TABLES, "heart", outcome="age").dictionary.columns
    assert [name for name, column in columns.items() if column.categories] == ["Race", "cell_type"]


def test_a_formula_with_only_the_centre_is_refused_for_that_reason_by_a_later_command_too():
    prepare_study(TABLES, "heart", outcome="ill")
    assert "site is constant within each table" in try_study(*TABLES, "--formula", "ill ~ site").err


def test_a_column_with_the_same_value_in_all_tables_is_not_the_centre():
    for table in TABLES:
        change_column(table, 0, lambda site: "")
    assert prepare_study(TABLES, "heart", outcome="ill").without_site_terms("ill ~ age + site").site_columns == []


def test_only_small_whole_numbers_from_zero_may_be_counts():
    write_trial(
        {
            "visits": lambda rng: rng.randint(0, 9),
            "score": lambda rng: rng.randint(0, 100),
            "grade": lambda rng: rng.randint(1, 9),
            "ill": lambda rng: rng.randint(0, 1),
        }
    )
    formulas = ["visits ~ ill", "score ~ ill", "grade ~ ill", "ill ~ grade"]
    assert prepare_study(TABLES, "heart", formulas=formulas).count_outcomes(formulas) == ["visits"]


def test_a_rare_code_is_suppressed_with_a_neighbour_and_gets_no_mean_beside_its_counts():
    write_trial({"age": lambda rng: round(rng.gauss(60, 9), 2), "grade": lambda rng: rng.randint(1, 3)})
    replace_in("a.csv", ",3\n", ",4\n")
    folder = prepare_study(TABLES, "heart", outcome="age")
    study = LocalStudy(folder.dictionary_file, [site.map for site in folder.sites])

    counts = study.stats(columns=["factor(grade)"]).columns["factor(grade)"].counts
    assert [code for code, count in counts.items() if count is None] == ["3", "4"]
    with pytest.raises(OperatorError, match="grade is described twice"):
        study.stats(columns=["grade", "factor(grade)"])
    with pytest.raises(OperatorError, match="has no statistics"):
        study.stats(columns=["age > 60"])


@pytest.mark.release
def test_a_number_that_is_constant_in_a_group_has_no_deviation_there():
    write_trial(
        {"age": lambda rng: round(rng.gauss(60, 9), 2), "stay": lambda rng: rng.choice([182, rng.randint(0, 99)])}
    )
    folder = prepare_study(TABLES, "heart", outcome="age")
    table = LocalStudy(folder.dictionary_file, [site.map for site in folder.sites]).stats(by="stay > 100")
    assert table.groups[1].columns["stay"].deviation == 0


@pytest.mark.release
def test_a_second_command_prints_no_note_of_an_earlier_model():
    write_trial(
        {
            "age": lambda rng: round(rng.gauss(60, 9), 2),
            "stage": lambda rng: rng.choice(["I", "II"]),
            "ill": lambda rng: rng.randint(0, 1),
        }
    )
    replace_in("a.csv", ",II,", ",III,")
    assert "A level was merged" in try_study(*TABLES, "--formula", "ill ~ stage").out
    assert "A level was merged" not in try_study(*TABLES, "--formula", "ill ~ age").out


def test_a_few_rows_that_another_table_has_too_are_no_copy():
    Path("c.csv").write_text("\n".join(Path("a.csv").read_text().splitlines()[:15]))
    prepare_study(TABLES, "heart", outcome="ill").check()


def test_a_short_table_as_r_prints_it_is_read():
    Path("a.txt").write_text("    city   age  pop\n1  Vejle 40-54 3059\n5  Vejle 55-59  800\n9  Vejle 60-64  710\n")
    assert read_table("a.txt").columns["pop"] == ["3059", "800", "710"]


@pytest.mark.release
def test_a_status_with_three_codes_is_not_regressed_linearly():
    for table in TABLES:
        change_column(table, 2, lambda age: int(age) % 3)
        replace_in(table, "age", "status")
    done = try_study(*TABLES, "--outcome", "status")
    assert done.code == 0 and "say which of 0, 1, 2 is the event" in done.out and "odds ratio" not in done.out
    assert "Crude odds ratios for status = 2" in try_study(*TABLES, "--event", "2").out
    Path("heart/study.answers.toml").unlink()
    assert "Crude odds ratios for status = 1 or 2" in try_study(*TABLES, answers="3\n1 or 2\n").out


@pytest.mark.release
@pytest.mark.parametrize("is_second_call", [False, True])
def test_a_formula_gets_its_columns_and_levels_whatever_was_guessed(is_second_call: bool):
    columns = {
        "motor": lambda rng: rng.randint(1, 6),
        "dose": lambda rng: rng.choice([0, 5, 10]),
        "address": lambda rng: rng.randint(0, 30),
        "subtype": lambda rng: rng.choice([1, 2, 3, "4a", "4b", 5, 6, 7, 8, 9, 10]),
        "mass": lambda rng: round(rng.gauss(150, 20), 1),
    }
    rows = write_trial(columns, count=200)
    if is_second_call:
        prepare_study(TABLES, "heart", outcome="mass")
    formulas = ["mass ~ factor(motor) + factor(dose) + subtype + address"]
    fit = prepare_study(TABLES, "heart", formulas=formulas).report(formulas)[-1].to_dict()

    levels = {(name, row[name]) for row in rows for name in ("motor", "dose", "subtype")}
    inputs = np.array([[row["address"], *(row[name] == level for name, level in levels)] for row in rows])
    slope = np.linalg.lstsq(inputs, np.array([row["mass"] for row in rows]))[0][0]
    assert len(fit["estimates"]) == 1 + 5 + 2 + 10 + 1
    assert fit["estimates"][-1]["coefficient"] == pytest.approx(slope)


@pytest.mark.release
@pytest.mark.parametrize("first_numbers", [(1, 1, 1), (1, 101, 201), (1, 37, 73)])
def test_visits_are_found_by_their_values_and_count_as_their_people(first_numbers: tuple[int, ...]):
    rng = random.Random(0)
    for table, first in zip(TABLES, first_numbers, strict=True):
        people = [(first + n, rng.randint(40, 85), rng.randint(0, 1), rng.gauss(150, 20)) for n in range(40)]
        visits = [f"{n},{age},{arm},{mass + rng.gauss(0, 3):.1f}" for n, age, arm, mass in people * 5]
        Path(table).write_text("\n".join(["num,age,treated,mass", *visits]))
    arguments = (*TABLES, "--formula", "mass ~ treated")

    def standard_error() -> float:
        return prepare_study(TABLES, "heart").report(arguments[-1:])[-1].estimates[-1].error

    assert "until you add --person num" in try_study(*arguments).out
    of_independent_rows = standard_error()
    assert "--person" not in try_study(*arguments, "--person", "num").out
    assert standard_error() == pytest.approx(5**0.5 * of_independent_rows, rel=0.05)

    shutil.rmtree("heart")
    assert "num has 120 values" in try_study(*arguments, answers="y\n").out
    assert prepare_study(TABLES, "heart").dictionary.person == "num"

    shutil.rmtree("heart")
    for options, has_doubt in (((), True), (("--person", "none"), False), ((), False)):
        try_study(*arguments, *options)
        assert ("num may identify people" in Path("heart/report/report.html").read_text()) == has_doubt


@pytest.mark.release
def test_a_column_that_was_taken_for_the_person_can_be_ruled_out():
    rng = random.Random(0)
    for number, table in enumerate(TABLES):
        rows = [f"{100 * number + row // 4},{row % 2},{rng.gauss(150, 20):.1f}" for row in range(80)]
        Path(table).write_text("\n".join(["pid,treated,mass", *rows]))
    assert prepare_study(TABLES, "heart", outcome="mass").dictionary.person == "pid"

    try_study(*TABLES, "--formula", "mass ~ treated", "--person", "none")
    assert prepare_study(TABLES, "heart").dictionary.person == ""


def test_a_table_that_is_sorted_by_its_outcome_has_no_repeated_people():
    rng = random.Random(0)
    for table in TABLES:
        rows = [f"{rng.randint(1980, 1995)},{int(row > 500)},{rng.random():.6f}" for row in range(1000)]
        Path(table).write_text("\n".join(["year,recurred,size", *rows]))
    assert prepare_study(TABLES, "heart", outcome="size").repeated_people() is None


def write_pain_tables() -> None:
    """Only three people have severe pain."""
    rng = random.Random(0)
    for table in TABLES:
        levels = ["Severe", *["None", "Mild", "Moderate"] * 25]
        rows = [f"{pain},{rng.randint(0, 1)},{rng.randint(1, 900)},{rng.randint(0, 1)}" for pain in levels]
        Path(table).write_text("\n".join(["pain,treated,days,died", *rows]))


@pytest.mark.release
def test_the_order_of_a_rare_level_is_asked_once():
    write_pain_tables()
    arguments = (*TABLES, "--formula", "died ~ pain")
    unasked = try_study(*arguments).out
    assert "ordered = true" in unasked and "pain: Moderate" in unasked and "+ Severe" not in unasked
    assert "pain: Moderate + Severe" in try_study(*arguments, answers="3 1\n3 1 2 4\n").out
    assert "pain: Moderate + Severe" in try_study(*arguments).out


@pytest.mark.release
def test_the_event_of_several_outcomes_is_stored():
    write_pain_tables()
    try_study(*TABLES, "--outcome", "pain", "--event", "Moderate or Severe")
    again = try_study(*TABLES).out
    assert "pain = Moderate or Severe, as before" in again and "Crude odds ratios" in again
    for formula, family in (("pain ~ treated", "logistic"), ("Surv(days, pain) ~ treated", "Cox")):
        assert f"{family} regression" in try_study(*TABLES, "--formula", formula).out
    assert "Moderate" in Path("heart/questions.toml").read_text()


@pytest.mark.release
def test_a_random_intercept_and_a_count_are_asked_about_once():
    rng = random.Random(0)
    for table in TABLES:
        rows = [f"{pig},{week % 2},{rng.randint(0, 12)}" for pig in range(20) for week in range(4)]
        Path(table).write_text("\n".join(["pig,fed,coughs", *rows]))
    arguments = (*TABLES, "--formula", "coughs ~ fed + (1 | pig)")
    assert "add --person pig" in try_study(*arguments).err
    assert try_study(*arguments, answers="y\ny\n").code == try_study(*arguments).code == 0
    assert try_study(*TABLES, "--formula", "coughs ~ fed + cluster(pig)").code == 0
    _, fit = prepare_study(TABLES, "heart").report()
    assert (fit.family, fit.errors, fit.people) == ("poisson", "clustered", 60)


@pytest.mark.release
@pytest.mark.parametrize(("terms", "curve_count"), [("treated + pain", 2), ("pain + treated", 1)])
def test_a_cox_regression_comes_with_its_curves(terms: str, curve_count: int):
    write_pain_tables()
    formulas = [f"Surv(days, died) ~ {terms}"]
    study = prepare_study(TABLES, "heart", formulas=formulas)
    (curves,) = study.write_report(formulas).curves
    assert len(curves.curves) == curve_count and "Kaplan" in study.report_file.read_text()

    with open("a.csv", "a") as table:
        table.write("\nMild,1,,1")  # Table 1 minus the curves would be this patient
    assert not prepare_study(TABLES, "heart").write_report(formulas).curves


def test_a_formula_puts_no_name_into_the_dictionary_and_changes_nothing_that_a_person_wrote():
    write_trial(
        {
            "name": lambda rng: f"Patient {rng.randint(1, 15)}",
            "address": lambda rng: rng.randint(0, 30),
            "grade": lambda rng: rng.randint(1, 9),
            "dose": lambda rng: rng.choice([0.5, 1, 2.5]),
            "ill": lambda rng: rng.randint(0, 1),
        }
    )
    file = prepare_study(TABLES, "heart", outcome="ill").dictionary_file
    put_column(file, "grade", Column(type="whole", range=(1, 80)))
    written = file.read_text()
    prepare_study(TABLES, "heart", formulas=["ill ~ factor(name) + factor(grade) + factor(dose)"])
    assert file.read_text() == written

    prepare_study(TABLES, "agreed", dictionary=file)
    assert "address" not in prepare_study(TABLES, "agreed", formulas=["ill ~ address"]).dictionary.columns


def test_an_age_with_its_age_group_identifies_nobody():
    rng = random.Random(0)
    for table in TABLES:
        ages = sorted(rng.randint(20, 90) for _ in range(200))
        Path(table).write_text("\n".join(["age,decade,ill", *(f"{n},{n // 10},{rng.randint(0, 1)}" for n in ages)]))
    assert prepare_study(TABLES, "heart", outcome="ill").repeated_people() is None


@pytest.mark.release
def test_the_unit_of_a_follow_up_time_is_asked_once():
    done = try_study(*TABLES, "--formula", "Surv(age, ill) ~ weight", answers="days\n")
    assert done.code == 0 and "What is the unit of age" in done.out
    study = prepare_study(TABLES, "heart")
    assert study.dictionary.columns["age"].unit == "days" and not any(site.unconfirmed for site in study.sites)


@pytest.mark.release
def test_crude_estimates_equal_single_regressions_and_codes_get_one_for_each_level():
    for table in TABLES:
        change_column(table, 3, lambda weight: 1 + int(float(weight)) % 3)
    study = prepare_study(TABLES, "heart", outcome="ill")
    crude = study.write_report().crude
    assert crude and [fit.formula for fit in crude.fits] == ["ill ~ age", "ill ~ factor(weight)"]

    alone = LocalStudy(study.dictionary_file, [site.map for site in study.sites]).fit("ill ~ age")
    assert crude.fits[0].estimates == alone.estimates
    assert {"2-crude.csv", "2-forest.svg"} <= {file.name for file in study.report_file.parent.iterdir()}


def test_the_confirmation_has_one_line_for_each_column_that_needs_a_look():
    for table, words in zip(TABLES, (("F", "M"), ("Female", "Male"), ("F", "M")), strict=True):
        change_column(table, 3, lambda weight, words=words: words[float(weight) > 75])
    replace_in("b.csv", "age", "AGE")
    lines = try_study(*TABLES, "--outcome", "ill", answers="n\n").out.splitlines()
    assert [line.strip() for line in lines if line.startswith(" ")] == ["weight  a, c: F → Female, M → Male"]


def test_proposed_ranges_and_categories_cover_all_tables():
    change_column("c.csv", 2, lambda age: int(age) * 20)
    for table, other in zip(TABLES, "xyz", strict=True):
        change_column(table, 3, lambda weight, other=other: other if float(weight) > 75 else "w")
    columns = prepare_study(TABLES, "heart", outcome="ill").dictionary.columns
    assert columns["age"].range == (0, 10_000) and columns["weight"].categories == ("w", "x", "y", "z")


def test_the_person_is_the_identifier_with_the_most_values_and_the_outcome_may_have_another_case():
    for table in TABLES:
        replace_in(table, "site,id,age,weight,ill", "doctor_id,id,age,weight,ILL")
        replace_in(table, ",0,", "7,0,")  # a second doctor
    for _ in range(2):
        dictionary = prepare_study(TABLES, "heart", outcome="ill").dictionary
        assert (dictionary.person, dictionary.outcome, len(dictionary.columns)) == ("id", "ILL", 4)


def test_a_table_in_another_unit_is_doubted_until_it_has_a_factor():
    change_column("b.csv", 3, lambda weight: round(float(weight) / 0.4536, 1))
    assert [site.unconfirmed for site in prepare_study(TABLES, "heart", outcome="ill").sites] == [[], ["weight"], []]
    replace_in("heart/b.toml", "weight = {}", "weight = {times = 0.4536}")
    assert not prepare_study(TABLES, "heart").sites[1].unconfirmed


@pytest.mark.release
def test_a_red_column_refuses_only_a_formula_that_has_it_until_its_map_is_corrected():
    replace_in("berlin.csv", "B001;29;m", "B001;290;m")
    assert try_study(*HEART, "--yes", "--formula", "ill ~ sex").code == 0
    report = Path("heart/report/report.html").read_text()
    assert "fit the dictionary at berlin" in report and "290" not in report.partition("Not computed")[2]

    refused = try_study(*HEART, "--yes", "--formula", "ill ~ age")
    assert refused.code == 1 and "age, row 2" in refused.err and "heart/berlin.toml" in refused.err
    replace_in("heart/berlin.toml", 'from = "Alter"', 'from = "Alter", missing = [290]')
    study = prepare_study(HEART[:3], "heart")
    study.check()
    assert "290 → missing" in next(match for match in study.sites[1].columns.matches if match.name == "age").changes


@pytest.mark.release
def test_an_unmatched_column_is_named_and_left_out_until_the_map_has_it():
    change_column("c.csv", 2, lambda age: int(age) * 365)  # so that its values don't give it away
    replace_in("c.csv", "site,id,age,weight", "site,id,x1,weight")
    done = try_study(*TABLES, "--outcome", "ill")
    assert done.code == 0 and "age  left out. c: no match" in done.out
    assert 'add age = {from = "…"} to heart/c.toml' in try_study(*TABLES, "--formula", "ill ~ age").err

    replace_in("heart/c.toml", "[columns]", '[columns]\nage = {from = "x1", times = 0.00274}')
    assert "180 complete rows" in try_study(*TABLES, "--formula", "ill ~ age").out


@pytest.mark.release
def test_a_second_run_keeps_edited_questions_and_replaces_the_report():
    try_study(*TABLES, "--formula", "ill ~ age", "--formula", "ill ~ weight")
    Path("heart/report/2024-mine.csv").touch()
    Path("heart/questions.toml").write_text(
        '# mine\n[[question]]\nask = "fit"\nformula = "ill ~ age"\nerrors = "robust"'
    )
    assert try_study(*TABLES, "--formula", "ill ~ age", "--formula", "ill ~ height").code == 1
    assert try_study(*TABLES, "--formula", "ill ~ age", "--formula", "weight ~ age").code == 0

    questions = Path("heart/questions.toml").read_text()
    assert questions.startswith("# mine") and questions.count("[[question]]") == 2
    assert Path("heart/report/2024-mine.csv").exists() and not [*Path("heart/report").glob("3-*")]


@pytest.mark.release
def test_refused_parts_get_their_reasons_and_leave_the_rest():
    for table in TABLES:  # only the 9 youngest at each site are ill, so age separates the outcomes
        rows = [
            f"0,{table}{person},{20 + person},{ord(table[0]) + person * 7 % 31},{int(person < 9)}"
            for person in range(60)
        ]
        Path(table).write_text("\n".join(["site,id,age,weight,ill", *rows]).replace("\n0,", f"\n{table},"))
    done = try_study(*TABLES, "--outcome", "ill")
    assert done.code == 0 and "Table 1 by ill – too few" in done.out and "age – age separates" in done.out

    report = Path("heart/report/report.html").read_text()
    assert "1. Characteristics<" in report and "age – age separates" in report and "Table 1 by ill – " in report
    crude_rows = [*csv.reader(Path("heart/report/2-crude.csv").read_text().splitlines())]
    assert crude_rows[1] == ["age", "–", "–", "–"] and crude_rows[2][:2] == ["weight", "27/180"]

    refused = murmur("study", "fit", "heart/study.toml", "ill ~ age", *(f"heart/{site}.toml" for site in "abc"))
    assert "age separates" in refused.err and "interrupted_history" not in refused.err


def test_tables_with_the_same_stem_get_separate_maps():
    tables = ["north/data.csv", "south/data.csv", "study.csv"]
    for old, new in zip(TABLES, tables, strict=True):
        Path(new).parent.mkdir(exist_ok=True)
        Path(old).rename(new)
    names = [site.map.stem for site in prepare_study(tables, "heart", outcome="ill").sites]
    assert names[:2] == ["north-data", "south-data"] and names[2] != "study"
    assert [site.map.stem for site in prepare_study(tables[::-1], "heart").sites] == names[::-1]


@pytest.mark.matrix(at_most=5)
@pytest.mark.parametrize(
    ("tables", "folder", "outcome", "message"),
    [
        (TABLES[:2], "heart", "ill", "give 3 or more tables"),
        (("a.csv", "b.csv", "./a.csv"), "heart", "ill", "have the same content"),
        (("a.csv", "b.csv", "d.csv"), "heart", "ill", "there is no file d.csv"),
        (TABLES, ".", "ill", "neither empty nor the folder of a study"),
        (TABLES, "heart", "", "name the outcome with --outcome; the columns are id, age, weight, ill"),
        (TABLES, "heart", "sick", "'sick', which is not a column"),
    ],
)
def test_wrong_arguments_are_refused_and_block_no_later_call(
    tables: tuple[str, ...], folder: str, outcome: str, message: str
):
    with pytest.raises(OperatorError, match=message):
        prepare_study(tables, folder, outcome=outcome)
    assert prepare_study(TABLES, "heart", outcome="ill").dictionary.name == "heart"


def test_a_folder_is_not_silently_used_for_another_outcome_or_table():
    prepare_study(TABLES, "heart", outcome="ill")
    with pytest.raises(OperatorError, match=r"the outcome in heart/study\.toml is ill"):
        prepare_study(TABLES, "heart", outcome="age")

    Path("new").mkdir()
    tables = [Path("a.csv").rename("new/a.csv"), *TABLES[1:]]
    with pytest.raises(OperatorError, match=r"heart/a\.toml is the map of .* set table = "):
        prepare_study(tables, "heart")
    replace_in("heart/a.toml", "a.csv", "new/a.csv")
    prepare_study(tables, "heart").check()


def test_a_new_dictionary_names_publishing_as_the_next_step():
    done = murmur("study", "new", "heart.toml", "--from", "redcap_dictionary.csv", "--no-ask")
    assert done.out.endswith("Next: murmur study publish heart.toml\n")


def unconfirmed(tables: tuple[str, ...] = TABLES) -> list[list[str]]:
    return [site.unconfirmed for site in prepare_study(tables, "heart", outcome="ill").sites]


def test_two_of_four_tables_in_another_unit_are_doubted():
    shutil.copy("a.csv", "d.csv")
    for table in ("c.csv", "d.csv"):
        change_column(table, 3, lambda weight: round(float(weight) / 0.4536, 1))
    assert unconfirmed((*TABLES, "d.csv")) == [["weight"]] * 4


def test_a_median_below_zero_does_not_hide_the_units_of_other_tables():
    change_column("a.csv", 3, lambda weight: round(float(weight) - 90, 1))
    change_column("b.csv", 3, lambda weight: round(float(weight) * 10, 1))
    assert unconfirmed() == [[], ["weight"], ["weight"]]


def test_a_table_with_other_codes_is_doubted_until_they_are_mapped():
    for table, first_code in zip(TABLES, (3, 3, 4), strict=True):
        change_column(table, 3, lambda weight, first_code=first_code: first_code + (float(weight) > 75))
    assert unconfirmed() == [[], [], ["weight"]]
    replace_in("heart/c.toml", "weight = {}", 'weight = {values = {4 = "3", 5 = "4"}}')
    assert unconfirmed() == [[], [], []]


@pytest.mark.release
def test_the_report_names_a_doubt_about_a_unit_that_no_one_has_confirmed():
    change_column("b.csv", 3, lambda weight: round(float(weight) / 0.4536, 1))
    assert "add --yes" in try_study(*TABLES, "--outcome", "ill").out
    assert "check or confirm" in Path("heart/report/report.html").read_text()


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize("code", ["999", "-9", "996"])
@pytest.mark.parametrize("remedy", ['missing = ["CODE"]', 'values = {"CODE" = "CODE"}'])
def test_a_code_for_missing_values_is_refused_until_the_map_decides(code: str, remedy: str):
    with Path("b.csv").open("a") as table:
        table.write(f"1,60,{code},70.5,1\n1,61,600,70.5,1\n")  # one real outlier must not hide the code
    with pytest.raises(OperatorError, match=f"age: {code} is far from the other values"):
        prepare_study(TABLES, "heart", outcome="ill").check()
    replace_in("heart/b.toml", "age = {}", f"age = {{{remedy.replace('CODE', code)}}}")
    prepare_study(TABLES, "heart").check()


@pytest.mark.matrix(at_most=6)
@pytest.mark.parametrize("person", ["PatientID", "ptno", "participant", "patient_id"])
@pytest.mark.parametrize("visit", ["visit_id", "id", ""])
def test_the_person_is_found_by_its_name_next_to_the_numbers_of_visits(person: str, visit: str):
    for table in TABLES:
        _, *lines = Path(table).read_text().splitlines()
        rows = [f"{number},{number // 2},{line.split(',', 2)[2]}" for number, line in enumerate(lines)]
        Path(table).write_text("\n".join([f"{visit},{person},age,weight,ill", *rows]))
    study = prepare_study(TABLES, "heart", outcome="ill")
    study.check()
    assert study.dictionary.person == person and [*study.dictionary.columns] == [person, "age", "weight", "ill"]


@pytest.mark.parametrize(("summarize", "rows"), [(np.mean, 60), (np.sum, 60), (np.median, 61)])
def test_a_last_row_of_means_or_sums_is_no_patient(summarize: Callable, rows: int, pooled: np.ndarray):
    with Path("a.csv").open("a") as table:
        table.write(",," + ",".join(f"{value:.2f}" for value in summarize(pooled[:60], axis=0)))
    assert prepare_study(TABLES, "heart", outcome="ill").sites[0].columns.rows == rows


@pytest.mark.parametrize("copied", [["a.csv"], ["a.csv", "b.csv"]])
def test_rows_that_are_in_two_tables_are_refused(copied: list[str]):
    rows = [row for table in copied for row in Path(table).read_text().splitlines()[2:]]
    Path("c.csv").write_text("\n".join(["site,id,age,weight,ill", *sorted(rows)]).replace(",", ";"))
    with pytest.raises(OperatorError, match=r"most rows of a\.csv are also in c\.csv"):
        prepare_study(TABLES, "heart", outcome="ill").check()


def test_an_export_that_was_pasted_twice_is_named():
    text = Path("a.csv").read_text()
    Path("a.csv").write_text(text + "\n".join(text.splitlines()[1:30]))
    assert "occur again after 60 rows" in prepare_study(TABLES, "heart", outcome="ill").sites[0].columns.notes[-1]


def test_zeros_far_from_the_other_values_are_doubted():
    change_column("b.csv", 3, lambda weight: 0 if float(weight) > 90 else weight)
    assert unconfirmed() == [[], ["weight"], []]


def test_units_are_compared_although_most_values_are_zero():
    for table, factor in zip(TABLES, (1, 24, 1), strict=True):
        change_column(table, 3, lambda weight, factor=factor: round(max(0, float(weight) - 80) * factor, 1))
    assert unconfirmed() == [[], ["weight"], []]


def test_a_confirmed_column_is_still_checked_after_its_table_has_changed():
    prepare_study(TABLES, "heart", outcome="ill")
    replace_in("heart/b.toml", "weight = {}", "weight = {confirmed = true}")
    change_column("b.csv", 3, lambda weight: round(float(weight) / 0.4536, 1))
    assert any(
        "if the unit differs" in "".join(m.doubts) for m in prepare_study(TABLES, "heart").sites[1].columns.matches
    )
    change_column("b.csv", 3, lambda weight: 999 if float(weight) > 200 else weight)
    with pytest.raises(OperatorError, match="weight: 999 is far"):
        prepare_study(TABLES, "heart").check()


@pytest.mark.release
def test_a_filter_selects_the_rows_of_a_regression(pooled: np.ndarray):
    done = try_study(*TABLES, "--formula", "ill ~ weight", "--where", "age >= 50")
    assert f"{(pooled[:, 0] >= 50).sum()} complete rows from 3 sites, where age ≥ 50" in " ".join(done.out.split())


def test_tables_whose_ranges_overlap_are_not_doubted_although_their_medians_differ():
    for table, power in zip(TABLES, (1, 1.3, 1), strict=True):
        change_column(table, 2, lambda age, power=power: round((int(age) - 19) ** power))
    assert unconfirmed() == [[], [], []]


def test_a_usual_code_that_is_near_the_values_of_other_tables_is_a_value():
    change_column("a.csv", 3, lambda weight: round(float(weight) / 10 + 50, 1))
    with Path("a.csv").open("a") as table:
        table.write("\n0,60,50,98,1\n")
    prepare_study(TABLES, "heart", outcome="ill").check()


def test_one_value_in_all_rows_of_a_measurement_is_doubted():
    change_column("b.csv", 3, lambda weight: 0)
    assert unconfirmed() == [[], ["weight"], []]


def test_an_identifier_with_seven_values_is_a_category_and_not_the_person():
    for table in TABLES:
        change_column(table, 1, lambda person: int(person) % 7)
        replace_in(table, ",id,", ",ward_id,")
    dictionary = prepare_study(TABLES, "heart", outcome="ill").dictionary
    assert not dictionary.person and dictionary.columns["ward_id"].categories == tuple("0123456")


def test_a_grade_with_35_levels_is_no_free_text():
    for table in TABLES:
        change_column(table, 1, lambda person: f"G{int(person) % 35}")
        replace_in(table, ",id,", ",grade,")
    assert len(prepare_study(TABLES, "heart", outcome="ill").dictionary.columns["grade"].categories) == 35


@pytest.mark.release
def test_a_column_that_is_left_out_raises_no_doubts_and_is_not_confirmed():
    change_column("b.csv", 3, lambda weight: round(float(weight) / 0.4536, 1))
    change_column("c.csv", 3, lambda weight: "heavy")
    done = try_study(*TABLES, "--formula", "ill ~ age", "--yes")
    assert done.code == 0 and "weight  left out. c: " in done.out and "if the unit differs" not in done.out
    assert not load_mapping(Path("heart/b.toml")).source("weight").confirmed


def test_a_unit_in_the_name_of_a_column_is_not_doubted():
    for table in TABLES:
        replace_in(table, "weight", "Cholesterol (mg/dL)")
    assert unconfirmed() == [[], [], []]
