"""What the labels and formats in files of SPSS and Stata say about their values."""

import re
import struct
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from murmur.tables.check import ColumnCheck, Level, check_table
from murmur.tables.columns import Column, Source
from murmur.tables.dictionaries import propose_columns
from murmur.tables.read import Table, read_table
from murmur.tables.study import Mapping, Study, select_columns


def check(table: Table, name: str, column: Column, **source: object) -> ColumnCheck:
    mapping = Mapping(columns={name: Source.model_validate(source)})
    return check_table(table, Study(name="trial", columns={name: column}), mapping)[0]


def labelled_answers(name: str, label_of_0: str, label_of_1: str) -> Table:
    labels = {name: {"0": label_of_0, "1": label_of_1}}
    return Table(columns={name: ["0", "1", "1"]}, rows=[2, 3, 4], described="SPSS", labels=labels)


def write_stata(path: Path, name: str, display_format: str, numbers: list[float]) -> None:
    """Write one column of doubles in Stata's format 114."""
    header = struct.pack("<4BHI81s18s", 114, 2, 1, 0, 1, len(numbers), b"", b"01 Jan 2020 00:00")
    descriptors = struct.pack("<B33s4x49s33x81x5x", 255, name.encode(), display_format.encode())
    path.write_bytes(header + descriptors + struct.pack(f"<{len(numbers)}d", *numbers))


@pytest.mark.parametrize(
    ("name", "label_of_0", "label_of_1", "level"),
    [
        ("died", "Dead", "Alive", Level.YELLOW),
        ("status", "Dead", "Alive", Level.YELLOW),
        ("alive_30d", "Alive", "Dead", Level.YELLOW),
        ("female", "Female", "Male", Level.YELLOW),
        ("died", "Alive", "Dead", Level.GREEN),
        ("alive_30d", "Dead", "Alive", Level.GREEN),
        ("female", "Male", "Female", Level.GREEN),
        ("died", "No", "Yes", Level.GREEN),
    ],
)
def test_labels_that_reverse_yes_and_no_are_yellow(name: str, label_of_0: str, label_of_1: str, level: Level):
    table = labelled_answers(name, label_of_0, label_of_1)
    assert check(table, name, Column(type="yes/no")).level == level


def test_reversed_answers_can_be_mapped_or_confirmed():
    table = labelled_answers("died", "Dead", "Alive")
    column = Column(type="yes/no")
    assert 'values = {0 = "yes", 1 = "no"}' in check(table, "died", column).message

    mapped = check(table, "died", column, values={"0": "yes", "1": "no"})
    assert (mapped.level, mapped.values) == (Level.GREEN, ["yes", "no", "no"])
    assert check(table, "died", column, confirmed=True).level == Level.GREEN


@pytest.mark.parametrize(
    ("display_format", "units_per_day"),
    [("%td", 1), ("%tdDD/NN/CCYY", 1), ("%-tdMon_dd,_CCYY", 1), ("%dD_m_Y", 1), ("%tcDD/NN/CCYY_HH:MM", 86_400_000)],
)
def test_stata_dates_are_read_in_any_display_format(tmp_path: Path, display_format: str, units_per_day: int):
    path = tmp_path / "site.dta"
    days_since_1960 = [21915, 21947]
    write_stata(path, "seen", display_format, [days * units_per_day for days in days_since_1960])
    assert check(read_table(path), "seen", Column(type="date")).values == ["2020-01-01", "2020-02-02"]


def test_labels_and_missing_codes_apply_to_dates():
    # The file labels its second date as "unknown", and declares the third as missing, which empties that row.
    table = read_table(Path(__file__).with_name("dates.sav"))
    doubted = check(table, "day", Column(type="date"))
    assert doubted.level == Level.YELLOW
    assert 'set missing = ["2019-06-15"]' in doubted.message

    corrected = check(table, "day", Column(type="date"), missing=["2019-06-15"])
    assert corrected.level == Level.GREEN
    assert corrected.values == ["2020-03-14", None, "2021-07-02"]


SCALE = Column(categories=("1", "2", "3"), labels={"1": "0", "2": "1", "3": "2"})


def scores(cells: str, labels: dict[str, str] | None = None) -> Table:
    return Table(columns={"mrs": [*cells]}, rows=[*range(len(cells))], described="", labels={"mrs": labels or {}})


def test_values_that_fit_as_codes_and_as_labels_are_refused_with_both_mappings():
    refused = check(scores("12"), "mrs", SCALE, confirmed=True)
    assert refused.level == Level.RED

    as_codes, as_labels = map(tomllib.loads, re.findall(r"values = \{.*?\}", refused.message))
    assert check(scores("12"), "mrs", SCALE, **as_codes).values == ["1", "2"]
    assert check(scores("12"), "mrs", SCALE, **as_labels).values == ["2", "3"]


def test_mapping_only_the_unknown_value_leaves_the_others_ambiguous():
    assert check(scores("012"), "mrs", SCALE, values={"0": "1"}).level == Level.RED


def test_one_clear_code_or_the_files_labels_decide():
    assert check(scores("123"), "mrs", SCALE).values == ["1", "2", "3"]
    assert check(scores("12", SCALE.labels), "mrs", SCALE).values == ["1", "2"]
    assert check(scores("12", {"1": "1", "2": "2"}), "mrs", SCALE).level == Level.RED


@pytest.mark.parametrize(
    ("column", "table", "expected"),
    [
        # Stata's `encode` numbers texts in their alphabetical order.
        (Column(categories=("1", "2", "10")), scores("12", {"1": "1", "2": "10"}), ["1", "10"]),
        (Column(categories=("0", "1"), codes={"1": "0", "2": "1"}), scores("12"), ["0", "1"]),
        (Column(categories=(*"1239",), labels=SCALE.labels | {"9": "Not assessed"}), scores("129"), ["2", "3", "9"]),
    ],
)
def test_numbers_that_may_stand_for_other_numbers_need_a_mapping(column: Column, table: Table, expected: list[str]):
    refused = check(table, "mrs", column)
    assert refused.level == Level.RED
    last_remedy = tomllib.loads(re.findall(r"values = \{.*?\}", refused.message)[-1])
    assert check(table, "mrs", column, **last_remedy).values == expected


def labelled_numbers(numbers: Iterable[int], labels: dict[int, str] | None = None, title: str = "") -> Table:
    cells = [str(number) for number in numbers]
    return Table(
        columns={"health": cells},
        rows=list(range(2, len(cells) + 2)),
        described="SPSS",
        header_names=["health"],
        labels={"health": {str(code): label for code, label in labels.items()}} if labels else {},
        titles={"health": title},
    )


@pytest.mark.parametrize(
    ("numbers", "labels"),
    [
        (range(1, 11), {1: "very poor", 10: "very good"}),
        ((3, 4, 10), {1: "not at all", 10: "to a great extent"}),
        (range(1, 8), {1: "disagree", 4: "neutral", 7: "agree"}),
        (range(-3, 4), {-3: "much worse", 3: "much better"}),
        ((0, 35, 100), {0: "no pain", 100: "worst pain"}),
    ],
)
def test_the_labelled_ends_of_a_scale_are_not_doubted(numbers: Sequence[int], labels: dict[int, str]):
    table = labelled_numbers(numbers, labels)
    imported = propose_columns(table)
    assert not imported.notes
    assert check(table, "health", imported.columns["health"]).level == Level.GREEN


@pytest.mark.parametrize(
    ("numbers", "labels", "doubted"),
    [
        ((1, 2, 5, 9), {1: "poor", 5: "good", 9: "Does not know"}, "in the file, 9 is 'Does not know' (1 rows): "),
        ((1, 2, 3, 4, 5, 9), {1: "schlecht", 5: "gut", 9: "weiß nicht"}, "9 is 'weiß nicht'"),
        ((0, 12, 40, 98), {0: "never", 98: "can't remember"}, '98 is "can\'t remember"'),
        ((1, 12, 17, 30, 40), {0: "never", 1: "less than a year"}, "1 is 'less than a year'"),
    ],
)
def test_labelled_codes_that_are_not_points_of_a_scale_are_doubted(
    numbers: Sequence[int], labels: dict[int, str], doubted: str
):
    table = labelled_numbers(numbers, labels)
    assert propose_columns(table).notes
    assert doubted in check(table, "health", Column(type="whole")).message


@pytest.mark.parametrize(
    ("labels", "title"),
    [
        ({1: "excellent", 5: "poor"}, ""),
        ({1: "excellent", 2: "very good", 3: "good", 4: "fair", 5: "poor"}, ""),
        (None, "1=excellent,..., 5=poor"),
        (None, "health (1 = excellent; 5 = poor; 8 = unknown)"),
    ],
)
def test_a_value_outside_a_labelled_scale_is_doubted_until_the_map_explains_it(
    labels: dict[int, str] | None, title: str
):
    table = labelled_numbers((1, 2, 3, 4, 5, 8, 8), labels, title)
    column = Column(type="whole")
    message = check(table, "health", column, confirmed=True).message
    assert "a scale from 1 to 5, but has 8:" in message

    remedies = re.findall(r"missing = \[.*?\]|values = \{.*?\}", message)
    as_missing, as_real = (check(table, "health", column, **tomllib.loads(remedy)) for remedy in remedies)
    assert (as_missing.level, as_missing.values[-1]) == (Level.GREEN, None)
    assert (as_real.level, as_real.values[-1]) == (Level.GREEN, 8)


@pytest.mark.parametrize(
    "title",
    ["stratum, 1-32", "# in household or 5 if #>=5", "0=none, 99=missing", "1=city,2=town,8=~urban", "1=a 2=b 8=c"],
)
def test_other_numbers_in_a_title_cause_no_doubt(title: str):
    table = labelled_numbers((1, 2, 3, 4, 5, 8), title=title)
    assert check(table, "health", Column(type="whole")).level == Level.GREEN


@pytest.mark.parametrize(
    ("title", "level"),
    [("serum iron (mcg/dL)", Level.GREEN), ("serum iron (µg/L)", Level.YELLOW), ("serum iron", Level.YELLOW)],
)
def test_a_unit_is_not_doubted_if_the_files_label_states_the_studys(title: str, level: Level):
    whole = labelled_numbers((60, 95, 140), title=title)
    study = Study(name="trial", columns={"iron": Column(unit="µg/dL", range=(0, 1000))})
    mapping = Mapping.model_validate({"columns": {"iron": {"from": "health"}}})
    (iron,) = check_table(select_columns(whole, mapping, ["iron"]), study, mapping)
    assert iron.level == level
