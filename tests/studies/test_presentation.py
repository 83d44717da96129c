"""What a reader of a result sees: headings, captions, digits, reference levels, intervals and notes."""

import io
import random
import re
import zipfile
from datetime import date
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
from markupsafe import escape
from PIL import Image
from scipy import stats

from murmur import __version__
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.fit_checks import RiskGroup
from murmur.protocol.study_results import ColumnSummary, Fit, Result
from murmur.studies import plan
from murmur.studies.report import paragraph
from murmur.study_results import result_of
from murmur.web.paper.drawing import COLOURS
from murmur.web.paper.evaluation import scores_parts
from murmur.web.paper.figures import SQUARE_BOTTOM, SQUARE_SIDE, calibration_plot
from murmur.web.paper.parts import Table
from murmur.web.paper.report import methods, report_files, report_sections
from murmur.web.paper.sections import section
from murmur.web.paper.word import _font_size

from .federation import Federation, Row

pytestmark = pytest.mark.release

DICTIONARY = """
name = "heart"
[columns]
sex = { categories = ["f", "m"], label = "Sex", labels = { f = "Female", m = "Male" } }
lab = { range = [0, 20], label = "Lab" }
wide = { range = [0, 1000000], label = "Wide" }
angina = { type = "yes/no", label = "Angina" }
rare = { range = [0, 10], label = "Rare" }
ill = { type = "yes/no", label = "Heart disease" }
"""


@pytest.fixture
def study(tmp_path: Path) -> Federation:
    """Three sites of 100 people. Only the first has missing values of `angina`, and the last has no `rare`."""
    rng = random.Random(0)

    def person(site: int, number: int) -> Row:
        lab = rng.gauss(8, 1.5)
        return {
            "sex": rng.choice("fm"),
            "lab": lab,
            "wide": rng.uniform(0, 10),
            "angina": "" if site == 0 and number < 20 else rng.choice(("yes", "no", "no")),
            "rare": "" if site == 2 else rng.uniform(0, 10),
            "ill": "yes" if rng.random() < lab / 16 else "no",
        }

    return Federation(tmp_path, DICTIONARY, {f"s{site}": [person(site, n) for n in range(100)] for site in range(3)})


def part(result: Result, name: str) -> Any:
    return next(part for part in section(result).parts if part.name == name)


def notes_of(study: Federation, *columns: str, by: str = "") -> str:
    return " ".join(study.run(plan.statistics(study.study, columns=columns, by=by)).notes)


def test_different_questions_get_different_headings_and_captions(study: Federation):
    options: list[dict[str, Any]] = [{}, {"site_effects": True}, {"where": "lab > 6"}, {"errors": "robust"}]
    fits = [study.run(plan.regression(study.study, "ill ~ lab", **option)) for option in options]
    html = report_files("heart", fits)["report.html"].decode()
    assert re.findall(r"<h2>\d\. (.*?)</h2>", html) == [
        "Logistic regression without site effects: Heart disease by Lab (errors: model)",
        "Logistic regression with site effects: Heart disease by Lab",
        f"Logistic regression without site effects: Heart disease by Lab, where {escape(fits[2].where_text)}",
        "Logistic regression without site effects: Heart disease by Lab (errors: robust)",
    ]
    assert part(fits[1], "estimates").caption == (
        "Odds ratios for Heart disease: logistic regression with site effects "
        f"(n\xa0=\xa0300, {fits[1].events} events, 3 sites)"
    )


def test_a_caption_names_an_event_other_than_yes(study: Federation):
    fit = study.run(plan.regression(study.study, "ill ~ lab", event="no"))
    assert part(fit, "estimates").caption.startswith("Odds ratios for Heart disease (no):")


def test_each_auc_says_whether_it_is_pooled_or_within_sites(study: Federation):
    pooled = study.fit("ill ~ lab")
    within = study.run(plan.regression(study.study, "ill ~ lab", site_effects=True))
    header, apparent, validated = part(pooled, "prediction").rows
    assert header[1:3] == ["AUC pooled over sites (95 % CI)", "AUC within sites (95 % CI)"]
    assert apparent[1].startswith(f"{pooled.performance.auc:.3f}") and apparent[2] == "–"
    assert validated[1] == "–" and validated[2].startswith(f"{pooled.validation.auc:.3f}")
    assert part(within, "prediction").rows[0][1:3] == ["AUC within sites (95 % CI)", "Brier score"]


def test_joint_tests_have_labels(study: Federation):
    rows = part(study.fit("ill ~ sex * spline(lab, knots = [6, 8, 10])"), "tests").rows
    assert [row[0] for row in rows[1:]] == ["Lab", "Lab, nonlinear part", "Sex × Lab", "Sex × Lab, nonlinear part"]


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize("label", ["Age (years)", "Age [Years]", "Age in years", "Age, years", "Age"])
def test_a_unit_is_named_once(tmp_path: Path, label: str):
    columns = f'age = {{ range = [0, 100], unit = "years", label = "{label}" }}\ny = {{ range = [0, 10] }}'
    rows = [{"age": 20 + n, "y": n % 7} for n in range(20)]
    fit = Federation(tmp_path, f'name = "units"\n[columns]\n{columns}', dict.fromkeys("abc", rows)).fit("y ~ age")
    assert (fit.heading("age"), fit.estimates[1].label) == ("Age, years", "Age, per year")


def test_padding_is_explained_in_the_methods_and_marked_in_each_caption(study: Federation):
    exact = study.fit("ill ~ lab")
    table = study.run(plan.statistics(study.study, columns=["lab"], by="sex", where="lab > 6"))
    padded = [result.model_copy(update={"padded": True}) for result in (table, exact)]
    assert "padd" not in report_files("heart", [exact, table])["report.html"].decode().partition("<body>")[2]
    assert "(padding). This affected results 2 and 3." in methods([exact, *padded])
    assert all("padded)" in shown.caption for result in padded for shown in section(result).parts)


@pytest.mark.parametrize("question", ["", "Regression of Heart disease on Sex"])
def test_the_warning_about_similar_results_stays_out_of_the_files(study: Federation, question: str):
    fits = [study.fit(formula) for formula in ("ill ~ lab", "ill ~ lab + sex")]
    near = [fit.model_copy(update={"near": True, "near_question": question}) for fit in fits]
    assert paragraph(near[0]) == paragraph(fits[0])
    assert len(report_sections(near)[0].warnings) == len(report_sections(fits)[0].warnings) + 1
    assert report_files("heart", near, day=date(2030, 1, 2)) == report_files("heart", fits, day=date(2030, 1, 2))


def test_a_regressions_csv_file_has_no_warning_about_similar_results(study: Federation, tmp_path: Path):
    study.fit("ill ~ lab")
    result = result_of(study.model)
    result.to_csv(tmp_path / "plain.csv")
    result.model_copy(update={"near": True}).to_csv(tmp_path / "near.csv")
    assert (tmp_path / "near.csv").read_text() == (tmp_path / "plain.csv").read_text()


def test_a_wide_table_of_the_word_file_gets_smaller_text_instead_of_broken_numbers():
    narrow, wide = (Table("t", "", [["Group"] * count, ["1,234,567.8"] * count]) for count in (3, 9))
    assert (_font_size(narrow), _font_size(wide)) == (17, 12)


def test_each_figure_of_the_word_file_has_a_bitmap_with_its_text(study: Federation):
    word = zipfile.ZipFile(io.BytesIO(report_files("heart", [study.fit("lab ~ sex + ill")])["report.docx"]))
    relationships = ElementTree.fromstring(word.read("word/_rels/document.xml.rels"))
    targets = {relationship.get("Id"): relationship.get("Target") for relationship in relationships}
    (blip,) = ElementTree.fromstring(word.read("word/document.xml")).iterfind(".//{*}blip")
    (bitmap_id,) = blip.attrib.values()
    assert targets[bitmap_id] == "1.png" and b'Extension="png"' in word.read("[Content_Types].xml")

    pixels = np.array(Image.open(io.BytesIO(word.read("word/1.png"))).convert("L"))
    width = pixels.shape[1]
    assert width == pytest.approx(620 * 300 / 96, abs=2)
    assert (pixels[:, : width // 5] < 100).sum() > 500  # only the terms' names are this far left


def test_a_report_has_a_title_a_date_a_version_and_a_main_landmark(study: Federation):
    results = [study.fit("ill ~ lab")]
    first, later = (report_files("heart", results, day=date(2030, 1, day)) for day in (2, 3))
    html = first["report.html"].decode()
    assert "<main>\n<h1>Statistical report of the study “heart”</h1>" in html
    assert f"Generated on 2030-01-02 with Murmur {__version__}" in html
    assert {name for name in first if first[name] != later[name]} == {"report.html", "report.docx"}
    assert report_files("heart", results, day=date(2030, 1, 2)) == first


def test_the_table_and_the_forest_plot_have_reference_levels_and_counts(study: Federation):
    fit = study.fit("ill ~ lab + sex")
    rows = part(fit, "estimates").rows
    assert [row[0] for row in rows[1:]] == ["Lab", "Sex: Female", "Sex: Male"]
    assert rows[2] == ["Sex: Female", "82/154", "Reference", ""]

    svg = part(fit, "forest").svg
    assert svg.index("Lab") < svg.index("Sex: Female") < svg.index(">Reference<") < svg.index("Sex: Male")
    assert f"300, {fit.events} events, 3 sites" in svg


def test_a_level_with_an_estimate_is_not_called_the_reference(study: Federation):
    fit = study.fit("ill ~ 0 + sex * lab")
    assert fit.references == {"sex": "f"}
    assert "Reference" not in [row[1] for row in part(fit, "estimates").rows]


def test_a_linear_regression_calls_its_constant_the_intercept(study: Federation):
    fit = study.fit("lab ~ 1")
    assert part(fit, "estimates").rows[1][0] == "Intercept"
    assert "intervals: Intercept " in paragraph(fit)
    assert section(fit).records[0]["term"] == "constant"


def test_a_calibration_point_has_wilsons_interval():
    svg = calibration_plot([RiskGroup(rows=50, expected=1.0, observed=0.4)], intervals=True)
    (ends,) = re.findall(rf'd="M\S+ (\S+)L\S+ (\S+)" fill="none" stroke="{COLOURS[0]}"', svg)
    risks = [(SQUARE_BOTTOM - float(y)) / SQUARE_SIDE for y in ends]
    assert risks == pytest.approx(stats.binomtest(20, 50).proportion_ci(method="wilson"), abs=1e-3)


def test_calibration_has_no_intervals_if_people_have_several_rows(study: Federation):
    fit: Fit = study.fit("ill ~ lab")
    independent = part(fit, "calibration")
    repeated = part(fit.model_copy(update={"people": 150}), "calibration")
    assert "Wilson" in independent.caption and f'stroke="{COLOURS[0]}"' in independent.svg
    assert "no intervals" in repeated.caption and f'stroke="{COLOURS[0]}"' not in repeated.svg


@pytest.mark.parametrize(
    ("deviation", "quartiles", "texts"),
    [
        (1.44, [5.279, 6.0261, 6.98965], ["5.28", "6.03", "6.99"]),
        (9.42, [47, 54, 60], ["47", "54", "60"]),
        (24.9, [122, 140.5, 160], ["122.0", "140.5", "160.0"]),
        (900, [0.31, 0.52, 0.94], ["0.31", "0.52", "0.94"]),  # skewed: the SD's digits would hide the IQR
        (None, [-0.0001, 1.2345, 2.5], ["0.00", "1.23", "2.50"]),
        (None, [0, 0, 0], ["0", "0", "0"]),
    ],
)
def test_quartiles_have_the_digits_of_the_mean(deviation: float | None, quartiles: list[float], texts: list[str]):
    assert ColumnSummary(deviation=deviation, quartiles=quartiles).quartile_texts == texts


def test_the_cells_of_a_row_have_the_same_decimals(study: Federation):
    table = study.run(plan.statistics(study.study, columns=["lab"], by="ill"))
    spread_out = {"lab": ColumnSummary(known=100, mean=140.04, deviation=24.86, quartiles=[122, 140, 160])}
    groups = [table.groups[0].model_copy(update={"columns": spread_out}), table.groups[1]]
    means, medians = part(table.model_copy(update={"groups": groups}), "table").rows[2:4]
    assert {len(decimals) for decimals in re.findall(r"\.(\d+)", " ".join(means + medians))} == {2}
    assert medians[2] == "140.00 (122.00 to 160.00)"
    assert spread_out["lab"].moment_texts == ["140.0", "24.9"]


def test_the_accuracy_of_quartiles_is_stated_only_if_it_shows(study: Federation):
    assert "accurate" not in notes_of(study, "lab")
    assert "The quartiles of Wide are accurate to 20." in notes_of(study, "wide")


def test_notes_name_what_is_suppressed_and_the_rule(study: Federation):
    assert "suppressed" not in notes_of(study, "sex")
    assert "Some counts of Angina are suppressed. A count is suppressed if it comes from a single site" in notes_of(
        study, "sex", "angina"
    )
    assert "suppressed in all groups" in notes_of(study, "angina", by="ill")

    notes = notes_of(study, "sex", "rare")
    assert "All statistics of Rare are suppressed, because too few people or sites have a value." in notes
    assert "minimum cell size" not in notes


def test_many_people_at_two_sites_are_refused_for_their_sites(study: Federation):
    with pytest.raises(OperatorError, match=r"too few sites .* \(it takes 3 sites with 10 people each"):
        study.fit("ill ~ lab + rare")
    assert study.fit("ill ~ lab").rows == 300


def test_the_paragraph_states_findings_and_gives_no_advice(study: Federation):
    fit = study.fit("ill ~ lab").model_copy(update={"site_warning": ["Lab"], "near": True, "waiting": True})
    assert "Fit the model with site effects." in " ".join(fit.notes)
    assert "with site effects, the conclusion changed for Lab." in paragraph(fit)
    assert not re.search("Fit the model|Subtraction|new release", paragraph(fit))


def test_an_evaluation_names_its_classes_and_says_sensitivity():
    scores = measure(Predictions.of("binary", np.array([-1.0, -1, 1, 1]), [0, 1, 0, 1]))
    scores = scores.model_copy(update={"confusion": [[7, 5], [None, 9]]})

    metrics: Any
    confusion: Any
    metrics, confusion, *_ = scores_parts(scores, "Pooled")
    assert "Sensitivity" in [row[0] for row in metrics.rows]
    assert confusion.rows == [
        ["Observed", "Predicted: Negative", "Predicted: Positive"],
        ["Negative", "7", "5"],
        ["Positive", "–", "9"],
    ]

    _, confusion, *_ = scores_parts(scores, "Pooled", classes=["well", "ill"])
    assert [row[0] for row in confusion.rows] == ["Observed", "well", "ill"]
