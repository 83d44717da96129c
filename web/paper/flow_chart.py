"""The flow chart of a result, from the sites' rows to the analysed ones."""

import textwrap
from collections.abc import Sequence

from markupsafe import Markup

from murmur.protocol.study_results import Result, Summary, SurvivalCurves

from ..svg import text_width
from ..text.language import _
from .drawing import (
    LINE_HEIGHT,
    WIDTH,
    stroke,
    svg_file,
    text_at,
)

FLOW_MIDDLE = 200  # the x of a flow chart's main column of boxes


def flow_chart(result: Result) -> Markup:
    """Draw the flow from the sites' rows down to the analysed ones, with the exclusions in a box to the right.

    If the result has groups, a last row has a box for each of them.
    """
    exclusion_lines = _exclusion_lines(result)
    screened_bottom = 58
    analysed_top = 106 + LINE_HEIGHT * (len(exclusion_lines) + 2)
    branch_y = (screened_bottom + analysed_top) // 2
    parts = [
        *_box(
            FLOW_MIDDLE, top=8, width=240, lines=[_("Rows at the sites"), _count_text(label="", rows=result.screened)]
        ),
        *_box(FLOW_MIDDLE + 310, top=82, width=300, lines=[_("Excluded"), *exclusion_lines], centred=False),
        *_box(FLOW_MIDDLE, analysed_top, width=240, lines=[_("Analysed"), _count_text(label="", rows=result.rows)]),
        _down_arrow(FLOW_MIDDLE, screened_bottom, analysed_top),
        stroke(f"M{FLOW_MIDDLE} {branch_y}H360m-7 -4l7 4l-7 4"),  # the arrow to the exclusions
    ]
    if not isinstance(result, Summary | SurvivalCurves) or not result.by:
        return svg_file(_("Flow chart"), WIDTH, analysed_top + 58, parts)

    groups = result.groups if isinstance(result, Summary) else result.curves
    titles = [f"{result.label(result.by)}: {group.label}" for group in groups]
    column_width = max(200, *(24 + text_width(title) for title in titles))
    groups_top = analysed_top + 98
    for index, (title, group) in enumerate(zip(titles, groups, strict=True)):
        middle = column_width * (index + 0.5)
        parts += _box(middle, groups_top, column_width - 16, [title, _count_text(label="", rows=group.rows)])
        parts.append(stroke(f"M{FLOW_MIDDLE} {analysed_top + 50}v24H{middle}"))  # down from "Analysed", then across
        parts.append(_down_arrow(middle, groups_top - 24, groups_top))
    return svg_file(_("Flow chart"), max(WIDTH, column_width * len(groups)), groups_top + 58, parts)


def _exclusion_lines(result: Result) -> list[str]:
    """Return each reason for excluding rows with its count, wrapped into lines that fit a flow chart's box."""
    reasons = [reason for exclusion in result.exclusions for reason in exclusion.reasons(_)]
    if result.incomplete != 0:  # None is a suppressed count, which is listed too
        reason = _("Missing values or padding") if result.padded else _("Missing values")
        reasons.append((reason, result.incomplete))

    lines: list[str] = []
    for reason, rows in reasons:
        lines += textwrap.wrap(_count_text(reason, rows), 42, subsequent_indent="\xa0" * 3)
    return lines


def _count_text(label: str, rows: int | None) -> str:
    """Return "label (n = 12)", or "n = 12" without a label. A count of None is suppressed."""
    count = _("suppressed") if rows is None else f"{rows:,}"
    return f"{label} (n\xa0=\xa0{count})" if label else f"n = {count}"


def _box(middle: float, top: float, width: float, lines: Sequence[str], *, centred: bool = True) -> list[Markup]:
    """Return a frame around the x `middle` with lines of text in it, of which the first is bold."""
    left = middle - width / 2
    height = 14 + LINE_HEIGHT * len(lines)
    parts = [stroke(f"M{left} {top}h{width}v{height}h{-width}Z")]

    text_x = middle if centred else left + 12
    anchor = "middle" if centred else "start"
    for index, line in enumerate(lines):
        parts.append(text_at(text_x, top + 20 + LINE_HEIGHT * index, line, anchor, bold=index == 0))
    return parts


def _down_arrow(x: float, top: float, bottom: float) -> Markup:
    return stroke(f"M{x} {top}V{bottom}m-4 -7l4 7l4 -7")
