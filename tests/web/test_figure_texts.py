"""The texts of a study's figures fit, even in a wide font, and cover nothing."""

from xml.etree import ElementTree

import pytest

from murmur.protocol.study_results import Fit, SurvivalCurves
from murmur.protocol.survival import Curve, LogRank, Point
from murmur.web.charts.forest import CARD, NARROW, WIDE, Shape, forest
from murmur.web.paper.survival_plot import survival_plot
from murmur.web.svg import text_width

from .results import ESTIMATE, FIT, VALUES

LONG_NUMBERS = "0.99842 (0.99834 to 0.99849), p < 0.001"
LONG_NAME = "PaymentMethod: Bank transfer (automatic)"
WIDTHS = {  # in pixels, measured in DejaVu Sans of size 13
    LONG_NUMBERS: 269.8,
    LONG_NAME: 282.3,
    "WOMEN OVER 65": 113.2,
    "1,234,567": 66.2,
}


def positions(picture: ElementTree.Element) -> dict[str, tuple[float, float]]:
    """Return the x and y of each text."""
    return {text.text or "": (float(text.attrib["x"]), float(text.attrib["y"])) for text in picture.findall("{*}text")}


def draw_forest(shape: Shape) -> ElementTree.Element:
    ratios = {"ratio": 0.99842, "ratio_low": 0.99834, "ratio_high": 0.99849, "p": 0.0, "label": LONG_NAME}
    described = {"dictionary": VALUES, "outcome": "ill", "effect": "odds ratio"}
    fit = Fit.model_validate(FIT | described | {"estimates": [ESTIMATE | ratios]})
    return ElementTree.fromstring(forest(fit, headed=False, shape=shape))


def draw_curves() -> ElementTree.Element:
    """Draw a large group without events, so that its curve runs along the top."""
    points = [Point(time=time, at_risk=1_234_567 - time, survival=1, low=1, high=1, bounds=(1, 1)) for time in (0, 10)]
    result = SurvivalCurves.model_construct(
        formula="Surv(time, died) ~ group",
        dictionary=VALUES,
        time="time",
        unit="",
        by="group",
        times=[10],
        rows=1_234_567,
        curves=[Curve(code="a", label="WOMEN OVER 65", rows=1_234_567, events=0, points=points)],
        log_rank=LogRank(chi2=20, df=1, p=0),
    )
    return ElementTree.fromstring(survival_plot(result))


@pytest.mark.parametrize("text", WIDTHS)
def test_a_text_gets_a_little_more_space_than_it_needs_in_a_wide_font(text: str):
    assert WIDTHS[text] <= text_width(text) < 1.15 * WIDTHS[text]


@pytest.mark.parametrize("shape", [WIDE, CARD, NARROW])
def test_a_forest_plot_has_space_for_its_p_values(shape: Shape):
    picture = draw_forest(shape)
    x, _ = positions(picture)[LONG_NUMBERS]
    assert x + WIDTHS[LONG_NUMBERS] < float(picture.attrib["width"])


def test_a_long_name_ends_before_the_intervals():
    picture = draw_forest(WIDE)
    x, _ = positions(picture)[LONG_NAME]
    assert all(x + WIDTHS[LONG_NAME] < float(line.attrib["x1"]) for line in picture.findall("{*}line"))


def test_the_log_rank_test_is_above_the_highest_possible_curve():
    texts = positions(draw_curves())
    _, test_y = texts["Stratified log-rank test: p < 0.001"]
    _, highest_tick_y = texts["100"]
    assert 13 < test_y < highest_tick_y - 13


def test_a_groups_name_ends_before_its_first_number_at_risk():
    texts = positions(draw_curves())
    name_x, _ = texts["WOMEN OVER 65"]
    number_middle, _ = texts["1,234,567"]
    assert name_x + WIDTHS["WOMEN OVER 65"] < number_middle - WIDTHS["1,234,567"] / 2
