"""The clients' devices in a simulated world, drawn by seed or read from a trace.

W = windows of all clients
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import NormalDist

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.tables.grid import loose
from murmur.tables.read import read_table

from .settings import DAY_H, World

HOUR_S = 3600.0
_EARLY_S = 1e-6  # tolerance for rounding errors
COLUMNS = ("client", "examples_per_s", "down_mbit_s", "up_mbit_s", "online")
_WINDOW = re.compile(r"(\d{1,4}):([0-5]\d)-(\d{1,4}):([0-5]\d)")
Windows = tuple[tuple[float, float], ...]  # (begin, length) in seconds, repeated every period


@dataclass(frozen=True, kw_only=True, slots=True)
class Device:
    """A client's device. windows: when it is online, in seconds of each period, without overlaps."""

    examples_per_s: float
    down_mbit_s: float
    up_mbit_s: float
    windows: Windows = ((0.0, DAY_H * HOUR_S),)
    period_s: float = DAY_H * HOUR_S

    def until(self, at_s: float) -> float:
        """When a device that is online now goes offline; infinity if it never does, `at_s` if it is offline."""
        for begin, length in self.windows:
            if length >= self.period_s:
                return math.inf
            if (since := (at_s - begin + _EARLY_S) % self.period_s) < length:
                return at_s + length - since + _EARLY_S
        return at_s


class Devices(Mapping[str, Device]):
    """The devices of all clients, and when they are online."""

    def __init__(self, devices: Mapping[str, Device]) -> None:
        self._devices = dict(devices)
        self._ids = list(devices)
        rows = [(k, begin, length, d.period_s) for k, d in enumerate(devices.values()) for begin, length in d.windows]
        table = np.array(rows, np.float64).reshape(-1, 4)
        self._owner_W, self._begin_W, self._length_W, self._period_W = table[:, 0].astype(int), *table[:, 1:].T

    def __getitem__(self, client: str) -> Device:
        return self._devices[client]

    def __iter__(self) -> Iterator[str]:
        return iter(self._devices)

    def __len__(self) -> int:
        return len(self._devices)

    @property
    def period_s(self) -> float:
        """The period after which all windows repeat. A client that is not online in it never is."""
        return float(self._period_W.max(initial=0.0))

    def there(self, at_s: float) -> list[str]:
        """Clients that are online, in the order of ids."""
        open_W = (at_s - self._begin_W + _EARLY_S) % self._period_W < self._length_W
        return [self._ids[k] for k in self._owner_W[open_W]]

    def next_arrival(self, after_s: float) -> float:
        """The first time after this one at which a client comes online; infinity if none ever does."""
        comes_W = self._length_W < self._period_W
        if not comes_W.any():
            return math.inf
        since_W = (after_s - self._begin_W + _EARLY_S) % self._period_W
        return after_s + _EARLY_S + float((self._period_W - since_W)[comes_W].min())


def draw_devices(world: World, ids: Sequence[str], seed: int) -> Devices:
    """Each client's device. The same world, id and seed give the same device on any machine and in any federation.

    Raises OperatorError for a trace that can't be read or lacks a client.
    """
    rows = read_trace(Path(world.trace), world.period_h) if world.trace else []
    named = {row["client"]: row for row in rows if "client" in row}
    if named and (absent := [client for client in ids if client not in named]):
        raise OperatorError(
            f"{world.trace} has no row for {absent[0]!r} ({len(absent)} of {len(ids)} clients are not in it): add "
            "them, or leave out the column `client`, and each client draws a row"
        )
    found: dict[str, Device] = {}
    for client in ids:
        draw = random.Random(f"{seed}/world/{client}")
        quantiles = [max(draw.random(), 2**-53) for _ in range(4)]
        drawn = {
            "examples_per_s": world.examples_per_s.at(quantiles[0]),
            "down_mbit_s": world.down_mbit_s.at(quantiles[1]),
            "up_mbit_s": world.up_mbit_s.at(quantiles[2]),
        }
        row = named[client] if named else rows[int(draw.random() * len(rows))] if rows else {}
        told = {name: float(row[name]) for name in drawn if name in row}
        if "online" in row:
            windows = parse_windows(row["online"], world.period_h)
            period_s = world.period_h * HOUR_S
        else:
            begin_h = world.online.begins_h + world.online.spread_h * NormalDist().inv_cdf(quantiles[3])
            windows = _joined([(begin_h * HOUR_S, world.online.hours * HOUR_S)], DAY_H * HOUR_S)
            period_s = DAY_H * HOUR_S
        found[client] = Device(**(drawn | told), windows=windows, period_s=period_s)
    return Devices(found)


def read_trace(path: Path, period_h: float = DAY_H) -> list[dict[str, str]]:
    """The validated rows of a trace: a table with some of the columns `COLUMNS`, in any order.

    online: "always", "never", or windows such as "22:00-06:00 12:00-13:30", with hours up to `period_h`.
    Raises OperatorError that names the file and the row.
    """
    table = read_table(path)
    known = {loose(name): name for name in COLUMNS}
    columns = {known.get(loose(name), name): cells for name, cells in table.columns.items()}
    if odd := ", ".join(sorted(set(columns) - set(COLUMNS))):
        raise OperatorError(f"{path} has {odd}: a trace has the columns {', '.join(COLUMNS)}, or some of them")
    rows = [dict(zip(columns, map(str.strip, cells), strict=True)) for cells in zip(*columns.values(), strict=True)]
    seen = set[str]()
    for number, row in zip(table.rows, rows, strict=True):
        try:
            _check_row(row, seen, period_h)
        except ValueError as error:
            raise OperatorError(f"{path}, row {number}: {error}") from None
    return rows


def _check_row(row: Mapping[str, str], seen: set[str], period_h: float) -> None:
    for name, text in row.items():
        if name == "client":
            if not text or text in seen:
                raise ValueError(f"client {text!r} occurs twice" if text else "the client has no name")
            seen.add(text)
        elif name == "online":
            parse_windows(text, period_h)
        elif not 0 < _number(name, text) < math.inf:
            raise ValueError(f"{name} = {text}: it must be a finite number above 0")


def _number(name: str, text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{name} is {text!r}, not a number") from None


def parse_windows(text: str, period_h: float) -> Windows:
    """Windows from "always", "never" or "22:00-06:00 12:00-13:30"; raises ValueError for anything else."""
    if text == "always":
        return ((0.0, period_h * HOUR_S),)
    if text == "never":
        return ()
    found: list[tuple[float, float]] = []
    for part in text.split() or [text]:
        if not (matched := _WINDOW.fullmatch(part)):
            raise ValueError(f"online is {part!r}; it takes always, never, or windows such as 22:00-06:00")
        h0, m0, h1, m1 = map(int, matched.groups())
        begin = (h0 + m0 / 60) * HOUR_S
        end = (h1 + m1 / 60) * HOUR_S
        if max(begin, end) > period_h * HOUR_S:
            raise ValueError(f"{part} exceeds the period of {period_h:g} hours (period_h)")
        found.append((begin, (end - begin) % (period_h * HOUR_S) or period_h * HOUR_S))
    return _joined(found, period_h * HOUR_S)


def _joined(windows: Iterable[tuple[float, float]], period_s: float) -> Windows:
    """The same times as windows that do not touch; one that is always open starts at 0."""
    pieces: list[tuple[float, float]] = []
    for begin, length in windows:
        begin %= period_s
        pieces += [
            (begin, min(begin + length, period_s)),
            (0.0, max(0.0, min(begin + length, 2 * period_s) - period_s)),
        ]
    merged: list[tuple[float, float]] = []
    for begin, end in sorted(p for p in pieces if p[1] > p[0]):
        if merged and begin <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((begin, end))
    if len(merged) > 1 and merged[0][0] == 0 and merged[-1][1] == period_s:  # merge windows across midnight
        merged = [*merged[1:-1], (merged[-1][0], period_s + merged[0][1])]
    return tuple((begin, end - begin) for begin, end in merged)
