"""Pictures of many voices that merge into one: the sum of a round, and the decoration of the sign-in page.

They follow the rules of `svg`: no scripts or inline styles, and all text is escaped.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from markupsafe import Markup

from .svg import format_coordinate, path_through

MAX_NAMED_VOICES = 8  # in `confluence`
MAX_VOICES = 36
ROWS_HEIGHT = 168.0  # of all lines together
MAX_ROW_HEIGHT = 42.0


@dataclass(frozen=True, kw_only=True, slots=True)
class Voice:
    """One client in `confluence`; `state` is waiting, sent or lost."""

    name: str
    state: str


def confluence(voices: Sequence[Voice], *, label: str, sum_state: str, masked: bool = True) -> Markup:
    """Draw how a round is summed: a line from each client on the left to the sum on the right.

    A client's line is noisy if it has sent its masked update, and breaks off with a cross if it dropped out.

    Args:
        voices: The clients. Up to 8 are drawn with their names. Of more, a sample is drawn without names.
        label: A description for screen readers.
        sum_state: "hidden" while the sum is masked, "open" afterwards.
        masked: Whether updates are masked. Otherwise their lines are smooth.
    """
    with_names = len(voices) <= MAX_NAMED_VOICES
    if not with_names:
        voices = _sample(voices)
    row_height = min(MAX_ROW_HEIGHT, ROWS_HEIGHT / max(len(voices), 1))
    height = max(row_height * len(voices), 68.0) + 12
    first_y = (height - row_height * (len(voices) - 1)) / 2
    start_x = 112.0 if with_names else 8.0
    sum_x = 318.0
    sum_y = height / 2

    opening = Markup('<svg class="confluence" role="img" aria-label="{}" viewBox="0 0 360 {}" width="100%">')
    parts = [opening.format(label, format_coordinate(height))]
    cross = Markup('<path class="cross" d="M{} {} l7 7 m0 -7 l-7 7" fill="none" stroke-width="1.75"/>')
    voice_line = Markup('<path class="{}" d="{}" fill="none" stroke="#0b6b70" stroke-width="1.75"/>')
    for index, voice in enumerate(voices):
        y = first_y + row_height * index
        if with_names:
            parts.append(_voice_name(voice, start_x, y))

        start = (start_x + 4, y)
        if voice.state == "lost":
            break_x = start_x + 42
            break_y = y + (sum_y - y) * 0.06
            path = wave(start, (break_x, break_y), amplitude=0.0, phase=0)
            parts.append(cross.format(format_coordinate(break_x + 4), format_coordinate(break_y - 3.5)))
        else:
            amplitude = min(row_height * 0.22, 5.0) if masked and voice.state == "sent" else 0.0
            path = wave(start, (sum_x - 20, sum_y), amplitude=amplitude, phase=index * 1.7)
        parts.append(voice_line.format(f"voice {voice.state}", path))

    sum_and_closing = Markup(
        '<circle class="sum {state}" cx="{x}" cy="{y}" r="19" fill="none" stroke="#0b6b70" stroke-width="2"/>'
        '<text class="sigma {state}" x="{x}" y="{y}" dy="6" text-anchor="middle" font-size="17">Σ</text></svg>'
    )
    parts.append(sum_and_closing.format(state=sum_state, x=format_coordinate(sum_x), y=format_coordinate(sum_y)))
    return Markup("").join(parts)


def _sample(voices: Sequence[Voice]) -> list[Voice]:
    """Return about `MAX_VOICES` at most, grouped by state and in the states' proportions. Each state keeps a line."""
    step = math.ceil(len(voices) / MAX_VOICES)
    sample: list[Voice] = []
    for state in ("sent", "waiting", "lost"):
        sample += [voice for voice in voices if voice.state == state][::step]
    return sample


def _voice_name(voice: Voice, start_x: float, y: float) -> Markup:
    """Return a client's name and a dot to the left of its line. A long name is shortened, and whole in a tooltip."""
    return Markup(
        '<text class="who {state}" x="{text_x}" y="{text_y}" text-anchor="end" font-size="12">{short_name}'
        '<title>{name}</title></text><circle class="src {state}" cx="{dot_x}" cy="{y}" r="3.5"/>'
    ).format(
        state=voice.state,
        text_x=format_coordinate(start_x - 16),
        text_y=format_coordinate(y + 4),
        short_name=voice.name if len(voice.name) <= 16 else voice.name[:15] + "…",
        name=voice.name,
        dot_x=format_coordinate(start_x - 4),
        y=format_coordinate(y),
    )


@lru_cache(maxsize=4)
def voices(count: int = 23, width: int = 640, height: int = 760) -> Markup:
    """Draw the decorative picture of the sign-in page: `count` uneven lines that meet and become one straight line."""
    meet_x = width * 0.7
    meet_y = height / 2
    opening = Markup('<svg class="voices" aria-hidden="true" viewBox="0 0 {} {}" preserveAspectRatio="xMidYMid slice">')
    parts = [opening.format(width, height)]

    uneven_line = Markup('<path class="voice v{}" d="{}" fill="none" stroke-width="1.25"/>')
    for index in range(count):
        share = index / max(count - 1, 1)
        start_y = 24 + (height - 48) * share
        amplitude = 5 + 9 * abs(math.sin(2.1 * index + 0.6))  # irregular, but the same every time
        path = wave((0, start_y), (meet_x, meet_y), amplitude=amplitude, phase=1.7 * index, steps=90)
        parts.append(uneven_line.format(index % 3, path))

    straight_line = Markup(
        '<path class="one" d="M{x} {y} L{width} {y}" fill="none" stroke-width="3"/>'
        '<circle class="meet" cx="{x}" cy="{y}" r="6"/>'
    )
    parts.append(straight_line.format(x=format_coordinate(meet_x), y=format_coordinate(meet_y), width=width))
    return Markup("").join([*parts, Markup("</svg>")])


def wave(
    start: tuple[float, float], end: tuple[float, float], *, amplitude: float, phase: float, steps: int = 48
) -> str:
    """Return the path data of an S-shaped curve from `start` to `end`, with noise that is zero at both ends.

    The noise is two sine waves, of at most `amplitude` together. Another `phase` gives other noise. The curve consists
    of `steps` straight pieces.
    """
    start_x, start_y = start
    end_x, end_y = end
    positions: list[tuple[float, float]] = []
    for step in range(steps + 1):
        progress = step / steps
        eased = progress * progress * (3 - 2 * progress)  # from 0 to 1, and flat at both ends
        ripple = math.sin(41 * progress + phase) + 0.6 * math.sin(67 * progress + 2.3 * phase)
        noise = math.sin(math.pi * progress) * ripple / 1.6
        x = start_x + (end_x - start_x) * progress
        y = start_y + (end_y - start_y) * eased + amplitude * noise
        positions.append((x, y))
    return path_through(positions)
