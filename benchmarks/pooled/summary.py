"""The benchmark's tables and its figure. Each value of a setting is the mean of its seeds."""

from collections.abc import Iterator, Sequence
from statistics import fmean, median
from typing import Any, NamedTuple

from .workloads import WORKLOADS

METHODS = ("alone", "fedavg", "longer", "auto")
KINDS = {"0.1": "very skewed", "0.5": "skewed"}
AUTO_COLOR = "#2f81f7"
GRAY = "#7d8590"  # readable on light and dark pages
ROW_HEIGHT = 19
ZERO_X = 320
AXIS_WIDTH = 420


class Setting(NamedTuple):
    title: str
    is_unseen: bool
    trials: list[Any]

    def mean(self, method: str, key: str = "score") -> float:
        return fmean(trial[method][key] for trial in self.trials)

    def gap(self, method: str) -> float:
        return self.mean("pooled") - self.mean(method)


def settings_of(results: Sequence[Any]) -> Iterator[Setting]:
    for name, workload in WORKLOADS.items():
        for division in workload.divisions:
            if trials := [result for result in results if result["trial"][:2] == [name, division]]:
                kind = division.partition("-")[0]
                title = f"{name}, {len(trials[0]['work'])} {KINDS.get(kind, kind)} sites"
                yield Setting(title, workload.is_unseen, trials)


def print_tables(results: Sequence[Any]) -> None:
    settings = [*settings_of(results)]
    print(f"| Setting | Pooled score | Rounds | {' | '.join(METHODS)} |")
    for setting in settings:
        gaps = " | ".join(f"{setting.gap(method):.1f}" for method in METHODS)
        rounds = setting.trials[0]["rounds"]
        print(
            f"| {setting.title}{' (unseen)' * setting.is_unseen} | {setting.mean('pooled'):.1f} | {rounds} | {gaps} |"
        )

    for method in ("pooled", *METHODS):
        gaps = [setting.gap(method) for setting in settings]
        losses = [setting.mean(method, "loss") / setting.mean("pooled", "loss") for setting in settings]
        calibration = fmean(setting.mean(method, "calibration") for setting in settings)
        print(
            f"{method}: gap {fmean(gaps):.1f}, median {median(gaps):.1f}, worst {max(gaps):.1f}; "
            f"loss {median(losses):.2f} times pooled, worst {max(losses):.2f}; calibration error {calibration:.1f}"
        )
    work = [share for result in results for share in result["work"]]
    print(f"With auto, a site computes {fmean(work):.2f} of pooled training, and at most {max(work):.2f}.")


def draw(results: Sequence[Any]) -> str:
    """Return an SVG with the gaps of FedAvg and of `auto` in each setting."""
    settings = sorted(settings_of(results), key=lambda setting: -setting.gap("fedavg"))
    largest = max(setting.gap(method) for setting in settings for method in ("fedavg", "auto"))
    bottom = 44 + ROW_HEIGHT * len(settings)

    def x_of(gap: float) -> int:
        return round(ZERO_X + AXIS_WIDTH * gap / largest)

    shapes = [
        f'<text x="{ZERO_X}" y="18">Points below pooled training:  '
        f'<tspan fill="{AUTO_COLOR}" font-weight="bold">● auto</tspan>  ○ FedAvg</text>'
    ]
    for gap in range(0, int(largest) + 1, 10):
        shapes.append(f'<path d="M{x_of(gap)} 30V{bottom - 8}" stroke="{GRAY}" opacity="{0.25 if gap else 1}"/>')
        shapes.append(f'<text x="{x_of(gap)}" y="{bottom + 8}" text-anchor="middle">{gap}</text>')
    for row, setting in enumerate(settings):
        y = 44 + ROW_HEIGHT * row
        auto_x = x_of(setting.gap("auto"))
        fedavg_x = x_of(setting.gap("fedavg"))
        shapes += [
            f'<text x="{ZERO_X - 70}" y="{y + 4}" text-anchor="end">{setting.title}</text>',
            f'<path d="M{auto_x} {y}H{fedavg_x}" stroke="{GRAY}" opacity="0.5"/>',
            f'<circle cx="{fedavg_x}" cy="{y}" r="4" fill="none" stroke="{GRAY}" stroke-width="1.5"/>',
            f'<circle cx="{auto_x}" cy="{y}" r="4.5" fill="{AUTO_COLOR}"/>',
        ]
    style = f'font-family="sans-serif" font-size="13" fill="{GRAY}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 760 {bottom + 16}" width="760" {style}>'
    return "\n".join([opening, *shapes, "</svg>\n"])
