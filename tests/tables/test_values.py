"""A column's text as values: unambiguous text is converted, errors name row, value and remedy."""

import pytest

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column, Source
from murmur.tables.grid import Written
from murmur.tables.units import factor, unit_in_name
from murmur.tables.values import Value, convert, numbers_or_text


def read(cells: list[str], column: dict[str, object], **source: object) -> list[Value]:
    return convert("x", Column.model_validate(column), cells, range(2, 99), Source.model_validate(source))


@pytest.mark.parametrize(
    ("cells", "column", "source", "values"),
    [
        (["1.5", "n/a", "", "20"], {}, {}, [1.5, None, None, 20]),
        (["1,5", "20,25"], {}, {}, [1.5, 20.25]),
        (["1.234,5", "7,0"], {}, {}, [1234.5, 7]),
        (["1 234", "1'234", "−5", "1e3"], {}, {}, [1234, 1234, -5, 1000]),
        (["1,250"], {"range": [0, 20]}, {}, [1.25]),
        (["1,250"], {}, {"decimal": "."}, [1250]),
        ([Written("1.125")], {}, {}, [1.125]),
        (["-9", "-9.0", "3"], {"missing": [-9]}, {}, [None, None, 3]),
        (
            ["200 mg/dL"],
            {"unit": "mmol/L", "label": "cholesterol"},
            {"unit": "mg/dL"},
            [pytest.approx(5.17264, 1e-5)],
        ),
        (["-9,0", "99,90", "9.999", "3,5"], {"missing": [-9, 99.9, 9999]}, {}, [None, None, None, 3.5]),
        (["01", "2,0", "1.00"], {"categories": [1, 2]}, {}, ["1", "2", "1"]),
        (["1.1", "1.10"], {"categories": ["1.1", "1.10"]}, {}, ["1.1", "1.10"]),
        (["98.6", "104"], {"unit": "°C"}, {"unit": "°F"}, [37, 40]),
        (["6.5", "10"], {"type": "whole", "unit": "mmol/mol", "label": "HbA1c"}, {"unit": "%"}, [48, 86]),
        (["1.80", "2.01"], {"type": "whole", "unit": "cm"}, {"unit": "m"}, [180, 201]),
        (["28.01"], {"unit": "mmol/L", "label": "Urea"}, {"from": "BUN", "unit": "mg/dL"}, [10]),
        (["55%"], {"unit": "1"}, {}, [0.55]),
        (["2024-01-26T15:00:00Z", "2024-01-26 23:00:00-05:00"], {"type": "date"}, {}, ["2024-01-26"] * 2),
        (["<5", "7"], {}, {"values": {"<5": "2.5"}}, [2.5, 7]),
        (["12,5", "<5"], {}, {"values": {"<5": "2.5"}}, [12.5, 2.5]),
        (["12,5", "<5"], {}, {"values": {"<5": "2,5"}}, [12.5, 2.5]),
        (["12,5", "<5"], {}, {"decimal": ",", "values": {"<5": 2.5}}, [12.5, 2.5]),
        (["12,5", ">1.000"], {}, {"values": {">1.000": "1.000"}}, [12.5, 1000]),
        (["12,5", "999,0", "7,0"], {"missing": [999]}, {}, [12.5, None, 7]),
        (["M", " f "], {"categories": ["f", "m"]}, {}, ["m", "f"]),
        (["1.0", "2"], {"categories": ["f", "m"]}, {"values": {"1": "f", "2": "m"}}, ["f", "m"]),
        (["None", "NA"], {"categories": ["none", "public"]}, {}, ["none", None]),
        (["Ja", "0", "TRUE"], {"type": "yes/no"}, {}, ["yes", "no", "yes"]),
        (["13/02/2023", "03/04/2023"], {"type": "date"}, {}, ["2023-02-13", "2023-04-03"]),
        (["03/04/2023"], {"type": "date"}, {"date": "MM/DD/YYYY"}, ["2023-03-04"]),
        (["2023-04-03T10:00:00"], {"type": "date"}, {}, ["2023-04-03"]),
        (["03.04.45"], {"type": "date"}, {"date": "DD.MM.YY"}, ["1945-04-03"]),
    ],
)
def test_text_becomes_values(cells, column, source, values):
    assert read(cells, column, **source) == values


@pytest.mark.parametrize(
    ("cells", "column", "said"),
    [
        (["2", "about 5"], {}, "row 3: 'about 5' is not a number"),
        (["2", "none"], {}, r'set missing = \["none"\]'),
        (["1e999"], {}, "not a number"),
        (["1,250"], {}, "row 2: 1,250 has a decimal mark or a thousands separator"),
        (["1.5", "1,5"], {}, "mixed"),
        (["5", "212"], {"unit": "mmol/L", "range": [1, 20]}, "row 3: 212 mmol/L is outside 1 to 20"),
        (["1.5"], {"type": "whole"}, "not a whole number"),
        (["#DIV/0!"], {}, "correct the formula"),
        (["x"], {"categories": ["f", "m"]}, "row 2: 'x' is not one of f, m"),
        (["03/04/2023"], {"type": "date"}, "the day or the month first"),
        (["03.04.45"], {"type": "date"}, "two digits"),
        (["45546"], {"type": "date"}, "a date as a spreadsheet stores it"),
    ],
)
def test_what_is_doubtful_is_refused(cells, column, said):
    with pytest.raises(OperatorError, match=said):
        read(cells, column)


def test_a_replacement_that_may_have_a_thousands_separator_is_refused_with_both_readings():
    cells = ["12,5", "low"]
    with pytest.raises(OperatorError, match='write "1,125" or "1125" in values'):
        read(cells, {}, values={"low": 1.125})
    assert read(cells, {}, values={"low": "1,125"}) == [12.5, 1.125]
    assert read(cells, {}, values={"low": "1125"}) == [12.5, 1125]


def test_an_unknown_column_is_numbers_if_all_of_it_is():
    assert numbers_or_text("x", ["1,5", "2"], [2, 3]) == [1.5, 2]
    assert numbers_or_text("x", ["1", "b"], [2, 3]) == ["1", "b"]


@pytest.mark.parametrize(
    ("before", "after", "about", "times"),
    [
        ("mg/dL", "mmol/L", "cholesterol", 1 / 38.67),
        ("mmol/L", "mg/dL", "Glucose", 18.016),
        ("mg/dl", "µmol/l", "creatinine", 88.4),
        ("mg/dL", "mmol/L", "bun Blood urea nitrogen", 0.357),
        ("mg/dL", "mmol/L", "ldl_c2 Cholestérol LDL", 1 / 38.67),
        ("mg/dL", "mmol/L", "urea_n", 0.357),
        ("g/dL", "mmol/L", "Hb", 0.6206),
        ("µg/dL", "nmol/L", "Total T4", 12.87),
        ("ng/mL", "nmol/L", "25-hydroxy vitamin D", 2.496),
        ("mEq/L", "mM", "calcium", 0.5),
        ("10³/µL", "G/L", "", 1),
        ("/mm3", "x10^9/L", "", 0.001),
        ("µkat/L", "IU/L", "", 60),
        ("bpm", "1/min", "", 1),
        ("Kg/m²", "kg/m2", "", 1),
        ("lb", "kg", "", 0.4536),
        ("kPa", "mm Hg", "", 7.5006),
        ("µg/L", "ng/mL", "ferritin", 1),
    ],
)
def test_units_convert_as_laboratories_do(before, after, about, times):
    assert factor(before, after, about) == pytest.approx(times, rel=1e-3)
    assert factor("mg/dL", "mmol/L", "crp") is None


@pytest.mark.parametrize(
    ("before", "after", "about"),
    [
        ("mg/g", "mg/mmol", "albumin to creatinine ratio"),
        ("pg/mL", "pmol/L", "glucagon"),
        ("ng/mL", "nmol/L", "c_peptide_t4"),
        ("ng/mL", "nmol/L", "insulin_t4"),
        ("pg/mL", "pmol/L", "1,25-dihydroxy vitamin D"),
        ("ng/mL", "nmol/L", "17-OH progesterone"),
        ("°F", "°C", ""),
        ("ng/mL", "nmol/L", "cholecalciferol"),
        ("mg/dL", "µmol/L", "creatine"),
        ("mg/dL", "mmol/L", "phospholipids"),
        ("mg/dL", "mmol/L", "LDL triglycerides"),
    ],
)
def test_ratios_and_substances_with_similar_names_are_not_guessed(before: str, after: str, about: str):
    assert factor(before, after, about) is None


@pytest.mark.parametrize(
    ("name", "unit"),
    [
        ("Day(s) in hospital", "days"),
        ("YEAR(s) of smoking", "years"),
        ("Night(s) in hospital", ""),
        ("Dose of drug(s) (mg)", "mg"),
        ("Sleep on weekday(s) [h]", "h"),
        ("Walk (s)", "s"),
        ("Reaction time(s)", "s"),
        ("aPTT(s)", "s"),
        ("Weight(kg)", "kg"),
    ],
)
def test_the_s_of_a_plural_is_not_seconds(name: str, unit: str):
    assert unit_in_name(name) == unit


def test_a_missing_code_that_is_possible_in_the_sites_unit_needs_a_decision():
    column = Column(unit="g/dL", range=(3, 25), missing=("99", "-9"))

    def read(**source: object) -> list[object]:
        return convert("hb", column, ["99", "-9"], [2, 3], Source.model_validate({"unit": "g/L", **source}))

    with pytest.raises(OperatorError, match="99 is a missing code of the study, but a possible value"):
        read()
    assert read(missing=["99"]) == [None, None]
    assert read(values={"99": "99"}) == [pytest.approx(9.9), None]


def test_the_label_unknown_is_a_category_among_labels_that_equal_their_codes():
    column = Column(categories=("0", "1", "9"), labels={"0": "0", "1": "1", "9": "Unknown"})
    assert convert("ecog", column, ["0", "1", "Unknown"], [2, 3, 4]) == ["0", "1", "9"]
