"""A forest plot: each term of a regression with its confidence interval, as a picture for pages and files."""

import math
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, replace

from markupsafe import Markup

from murmur.protocol.study_results import Estimate, Fit, Model, ReferenceLevel, Result, Summary

from ..svg import INKS, axis, log_ticks, text_width
from ..text.language import _, many

# In pixels.
TITLE_HEIGHT = 34
COUNTS_HEIGHT = 22  # above the plot, for the numbers of rows and events
AXIS_HEIGHT = 34  # below the plot, for the ticks and the axis' label
NOTE_HEIGHT = 16  # of a line of the notes
MARGIN = 12  # on both sides of the names, and after the numbers

LONGEST_NAME = 70  # characters of a name in a wide plot
LARGEST_RATIO = 1000.0  # intervals are cut at ratios of 1/1000 and 1000
_NO_EFFECT = 0.0  # the position on the axis of a coefficient of 0, and of a ratio of 1


@dataclass(frozen=True, kw_only=True, slots=True)
class Shape:
    """The layout of a forest plot, in pixels.

    Attributes:
        width: The least width of the picture. It grows if a row's numbers need more.
        left: The x at which the plot begins.
        plot_width: The width of the plot.
        row_height: The height of a term's row.
        name_y: The distance of a term's name from the top of its row.
        numbers_x: The x of its numbers.
        numbers_y: The distance of its numbers from the top of the row.
        interval_y: The distance of its interval from the top of the row.
        characters: The length of a name that always fits. Longer names are shortened.
    """

    width: int
    left: int
    plot_width: int
    row_height: int
    name_y: int
    numbers_x: int
    numbers_y: int
    interval_y: int
    characters: int


WIDE = Shape(
    width=780,
    left=250,
    plot_width=290,
    row_height=26,
    name_y=17,
    numbers_x=554,
    numbers_y=17,
    interval_y=13,
    characters=34,
)
CARD = replace(WIDE, width=600, left=214, plot_width=162, numbers_x=386, characters=30)  # half of a page
NARROW = Shape(
    width=320,
    left=20,
    plot_width=280,
    row_height=62,
    name_y=16,
    numbers_x=12,
    numbers_y=33,
    interval_y=47,
    characters=42,
)


@dataclass(frozen=True, kw_only=True, slots=True)
class EffectAxis:
    """The horizontal axis. A *position* on it is a coefficient, or the logarithm of a ratio.

    Attributes:
        shape: The layout, which says where the plot is.
        has_ratios: Whether the effects are ratios.
        low: The position of the left end.
        high: The position of the right end.
    """

    shape: Shape
    has_ratios: bool
    low: float
    high: float

    def x_of_position(self, position: float) -> float:
        return self.shape.left + self.shape.plot_width * (position - self.low) / (self.high - self.low)

    def x_of_effect(self, effect: float) -> float:
        return self.x_of_position(_position(effect, self.has_ratios))

    def ticks(self) -> list[float]:
        """Return the positions of round numbers, and that of "no effect" unless another tick is too near it."""
        if self.has_ratios:
            ticks = log_ticks(self.low, self.high)
        else:
            round_numbers, _decimals = axis(self.low, self.high, target_steps=5)
            ticks = [tick for tick in round_numbers if self.low <= tick <= self.high]

        least_distance = 0.06 * (self.high - self.low)
        if all(abs(tick - _NO_EFFECT) > least_distance for tick in ticks):
            ticks.append(_NO_EFFECT)
        return ticks


def forest(fit: Fit, *, headed: bool = True, shape: Shape = WIDE) -> Markup:
    """Draw a row for each term except the intercept, with its name, its confidence interval and its numbers.

    Each reference level has a row too. The numbers of rows and events are above the plot; a result has none by level.
    Ratios are on a logarithmic axis around 1, and coefficients on a linear one around 0.

    Args:
        fit: The regression.
        headed: Whether to add the formula above the plot and the result's notes below it.
        shape: The layout: `WIDE`, `CARD`, or `NARROW` for phones.
    """
    terms = fit.terms_with_references()
    estimates = [term for term in terms if isinstance(term, Estimate)]
    notes = textwrap.wrap(" ".join(fit.notes), 120) if headed else []
    if shape is WIDE:
        shape = _widened(shape, [term.label for term in terms])
    effect_axis = fit_axis(estimates, shape)

    numbers_ends = [shape.numbers_x + text_width(estimate.text) + MARGIN for estimate in estimates]
    width = max([shape.width, *numbers_ends])
    top = COUNTS_HEIGHT + (TITLE_HEIGHT if headed else 8)
    bottom = top + shape.row_height * len(terms)
    height = bottom + AXIS_HEIGHT
    if headed:
        height += NOTE_HEIGHT * (len(notes) + 1)

    opening = Markup(
        '<svg xmlns="http://www.w3.org/2000/svg" class="forest" role="img" aria-label="{title}" '
        'viewBox="0 0 {w} {h}" width="{w}" height="{h}" font-family="Helvetica, Arial, sans-serif" font-size="13">'
        '<rect class="paper" width="{w}" height="{h}" fill="#ffffff"/>'
        '<text class="said" x="12" y="20" font-weight="bold" fill="#14282a">{heading}</text>'
    )
    parts = [opening.format(title=fit.formula, heading=fit.formula if headed else "", w=width, h=height)]
    parts += _draw_axis(effect_axis, top, bottom, label=_("{effect}, 95 % confidence interval", effect=_(fit.effect)))
    for index, term in enumerate(terms):
        row_top = top + shape.row_height * index
        parts.append(_draw_name(term.label, row_top, shape))
        if isinstance(term, ReferenceLevel):
            parts.append(_draw_reference(row_top, effect_axis))
        else:
            parts.append(_draw_estimate(term, row_top, effect_axis))

    note = Markup('<text class="tick" x="12" y="{y}" font-size="12" fill="#51676a">{line}</text>')
    parts.append(note.format(y=top - 10, line=sample_text(fit)))
    for number, line in enumerate(notes, 1):
        parts.append(note.format(y=bottom + AXIS_HEIGHT + NOTE_HEIGHT * number, line=line))
    return Markup("").join([*parts, Markup("</svg>")])


def sample_text(result: Result) -> str:
    """Return the counts that a result publishes about its rows, as in "n = 658, 313 events, 3 sites".

    The text of a padded or outdated result says so.
    """
    counts = [f"n\xa0=\xa0{result.rows:,}"]
    if isinstance(result, Model | Summary) and result.people and result.people < result.rows:
        counts = [_("{rows} rows of {people} people", rows=f"{result.rows:,}", people=f"{result.people:,}")]
    if isinstance(result, Model) and result.events is not None:
        counts.append(many(result.events, "event"))
    counts.append(many(result.sites, "site"))
    if isinstance(result, Fit) and result.rounded_to:
        counts.append(_("counts rounded"))
    if result.padded:
        counts.append(_("padded"))
    if result.outdated:
        counts.append(_("outdated"))
    return ", ".join(counts)


def fit_axis(estimates: Sequence[Estimate], shape: Shape) -> EffectAxis:
    """Return an axis that covers all confidence intervals and "no effect", with a small margin."""
    has_ratios = any(estimate.ratio is not None for estimate in estimates)
    positions: list[float] = []
    for estimate in estimates:
        _effect, *interval = estimate.effect
        positions += [_position(end, has_ratios) for end in interval]
    positions.append(_NO_EFFECT)

    low = min(positions)
    high = max(positions)
    if high - low < 1e-9:
        low -= 1
        high += 1
    margin = 0.03 * (high - low)
    return EffectAxis(shape=shape, has_ratios=has_ratios, low=low - margin, high=high + margin)


def _widened(shape: Shape, names: Sequence[str]) -> Shape:
    """Return a layout with space for these names, up to `LONGEST_NAME`. On paper, no tooltip helps."""
    names_width = max((text_width(name[:LONGEST_NAME]) for name in names), default=0)
    added = max(0, MARGIN + names_width + MARGIN - shape.left)
    return replace(
        shape,
        width=shape.width + added,
        left=shape.left + added,
        numbers_x=shape.numbers_x + added,
        characters=LONGEST_NAME,
    )


def _draw_axis(effect_axis: EffectAxis, top: int, bottom: int, label: str) -> list[Markup]:
    """Return a vertical rule with its number for each tick, a dashed line at "no effect", and the axis' label."""
    rule = Markup(
        '<line class="rule" x1="{x:.1f}" x2="{x:.1f}" y1="{top}" y2="{bottom}" stroke="#dfe6e6"/>'
        '<text class="tick" x="{x:.1f}" y="{y}" text-anchor="middle" font-size="11" fill="#51676a">{effect:g}</text>'
    )
    parts: list[Markup] = []
    for tick in effect_axis.ticks():
        effect = 10**tick if effect_axis.has_ratios else tick
        parts.append(
            rule.format(x=effect_axis.x_of_position(tick), top=top, bottom=bottom, y=bottom + 14, effect=effect)
        )

    line_and_label = Markup(
        '<line class="neutral" x1="{x:.1f}" x2="{x:.1f}" y1="{top}" y2="{bottom}" stroke="#51676a" '
        'stroke-dasharray="4 3"/>'
        '<text class="tick" x="{middle}" y="{y}" text-anchor="middle" font-size="11" fill="#51676a">{label}</text>'
    )
    x = effect_axis.x_of_position(_NO_EFFECT)
    middle = effect_axis.shape.left + effect_axis.shape.plot_width // 2
    parts.append(line_and_label.format(x=x, top=top, bottom=bottom, middle=middle, y=bottom + 28, label=label))
    return parts


def _draw_name(label: str, top: int, shape: Shape) -> Markup:
    """Return a row's name, shortened if necessary, with the full name as a tooltip."""
    name = label if len(label) <= shape.characters else label[: shape.characters - 1] + "…"
    text = Markup('<text class="said" x="12" y="{y}" fill="#14282a">{name}<title>{label}</title></text>')
    return text.format(name=name, label=label, y=top + shape.name_y)


def _draw_reference(top: int, effect_axis: EffectAxis) -> Markup:
    """Return an open square at "no effect", and the word "Reference" where other rows have their numbers."""
    shape = effect_axis.shape
    return Markup(
        '<rect class="reference" x="{square_x:.1f}" y="{square_y}" width="8" height="8" fill="#ffffff" stroke="{ink}"/>'
        '<text class="said" x="{numbers_x}" y="{numbers_y}" fill="#14282a">{word}</text>'
    ).format(
        square_x=effect_axis.x_of_position(_NO_EFFECT) - 4,
        square_y=top + shape.interval_y - 4,
        word=_("Reference"),
        numbers_x=shape.numbers_x,
        numbers_y=top + shape.numbers_y,
        ink=INKS["a"],
    )


def _draw_estimate(estimate: Estimate, top: int, effect_axis: EffectAxis) -> Markup:
    """Return a term's interval, a square at its effect, and its numbers."""
    shape = effect_axis.shape
    effect, low, high = estimate.effect
    return Markup(
        '<line class="interval" x1="{left:.1f}" x2="{right:.1f}" y1="{y}" y2="{y}" stroke="{ink}" stroke-width="2"/>'
        '<rect class="estimate" x="{square_x:.1f}" y="{square_y}" width="9" height="9" fill="{ink}"/>'
        '<text class="said" x="{numbers_x}" y="{numbers_y}" fill="#14282a">{numbers}</text>'
    ).format(
        left=effect_axis.x_of_effect(low),
        right=effect_axis.x_of_effect(high),
        y=top + shape.interval_y,
        square_x=effect_axis.x_of_effect(effect) - 4.5,
        square_y=top + shape.interval_y - 4.5,
        numbers=estimate.text,
        numbers_x=shape.numbers_x,
        numbers_y=top + shape.numbers_y,
        ink=INKS["a"],
    )


def _position(effect: float, is_ratio: bool) -> float:
    """Return an effect's position on the axis: a coefficient as it is, or the logarithm of a clipped ratio."""
    if not is_ratio:
        return effect
    return math.log10(min(max(effect, 1 / LARGEST_RATIO), LARGEST_RATIO))
