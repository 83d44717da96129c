"""The clients' devices in a simulated world, drawn by seed or read from a trace.

W = windows of all clients
"""

import math
import random
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import NormalDist

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.tables.grid import loosen_name
from murmur.tables.read import read_table

from .settings import DAY_H, World

HOUR_S = 3600.0
TOLERANCE_S = 1e-6  # for rounding errors when times are compared
COLUMNS = ("client", "examples_per_s", "down_mbit_s", "up_mbit_s", "online")
_WINDOW = re.compile(r"(\d{1,4}):([0-5]\d)-(\d{1,4}):([0-5]\d)")
Windows = tuple[tuple[float, float], ...]  # (begin, length) in seconds, repeated every period


@dataclass(frozen=True, kw_only=True, slots=True)
class Device:
    """A client's speeds, and the `windows` in which it is online. They repeat every period, and don't overlap."""

    examples_per_s: float
    down_mbit_s: float
    up_mbit_s: float
    windows: Windows = ((0.0, DAY_H * HOUR_S),)
    period_s: float = DAY_H * HOUR_S

    def online_until(self, at_s: float) -> float:
        """Return until when the device stays online from `at_s` on: infinity if always, `at_s` if it is offline."""
        for begin, length in self.windows:
            if length >= self.period_s:
                return math.inf
            since_begin_s = (at_s - begin + TOLERANCE_S) % self.period_s
            if since_begin_s < length:
                return at_s + length - since_begin_s + TOLERANCE_S
        return at_s


class Devices(Mapping[str, Device]):
    """The devices of all clients, and when they are online."""

    def __init__(self, devices: Mapping[str, Device]) -> None:
        self._devices = dict(devices)
        self._ids = list(devices)

        # The windows of all clients in one table, so that thousands of devices can be checked at once.
        rows = [
            (owner, begin, length, device.period_s)
            for owner, device in enumerate(devices.values())
            for begin, length in device.windows
        ]
        table = np.array(rows, np.float64).reshape(-1, 4)
        owner_W, self._begin_W, self._length_W, self._period_W = table.T
        self._owner_W = owner_W.astype(int)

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

    def online_at(self, at_s: float) -> list[str]:
        """Return the clients that are online at this time, in the order of their ids."""
        open_W = (at_s - self._begin_W + TOLERANCE_S) % self._period_W < self._length_W
        return [self._ids[owner] for owner in self._owner_W[open_W]]

    def next_arrival(self, after_s: float) -> float:
        """Return the first time after this one at which a client comes online, or infinity if none ever does."""
        reopens_W = self._length_W < self._period_W
        if not reopens_W.any():
            return math.inf
        since_begin_W = (after_s - self._begin_W + TOLERANCE_S) % self._period_W
        return after_s + TOLERANCE_S + float((self._period_W - since_begin_W)[reopens_W].min())


def draw_devices(world: World, ids: Sequence[str], seed: int) -> Devices:
    """Return each client's device. The same world, id and seed give the same one on any machine, in any federation.

    If the world has a trace, a client takes the row with its name, or a random row if the trace has no names. What the
    row does not specify is drawn from the world's distributions.

    Raises:
        OperatorError: If the trace can't be read, or has names but lacks a client.
    """
    rows = read_trace(Path(world.trace), world.period_h) if world.trace else []
    rows_by_client = {row["client"]: row for row in rows if "client" in row}
    if rows_by_client and (absent := [client for client in ids if client not in rows_by_client]):
        raise OperatorError(
            f"{world.trace} has no row for {absent[0]!r} ({len(absent)} of {len(ids)} clients are not in it): add "
            "them, or leave out the column `client`, and each client draws a row"
        )

    devices: dict[str, Device] = {}
    for client in ids:
        # The quantiles are those of training speed, download rate, upload rate, and the start of the online hours.
        rng = random.Random(f"{seed}/world/{client}")
        quantiles = [max(rng.random(), 2**-53) for _ in range(4)]  # above 0, where the inverse CDF is defined
        row: Mapping[str, str] = {}
        if rows_by_client:
            row = rows_by_client[client]
        elif rows:
            row = rows[int(rng.random() * len(rows))]
        devices[client] = _make_device(world, quantiles, row)
    return Devices(devices)


def _make_device(world: World, quantiles: Sequence[float], row: Mapping[str, str]) -> Device:
    """Return the device at four quantiles of the world's distributions. Values in a trace's `row` take precedence."""
    training_quantile, down_quantile, up_quantile, begin_quantile = quantiles
    speeds = {
        "examples_per_s": world.examples_per_s.at(training_quantile),
        "down_mbit_s": world.down_mbit_s.at(down_quantile),
        "up_mbit_s": world.up_mbit_s.at(up_quantile),
    }
    speeds |= {name: float(row[name]) for name in speeds if name in row}

    if "online" in row:
        period_s = world.period_h * HOUR_S
        windows = parse_windows(row["online"], world.period_h)
    else:
        period_s = DAY_H * HOUR_S
        begin_h = world.online.begins_h + world.online.spread_h * NormalDist().inv_cdf(begin_quantile)
        windows = _merge_windows([(begin_h * HOUR_S, world.online.hours * HOUR_S)], period_s)
    return Device(**speeds, windows=windows, period_s=period_s)


def read_trace(path: Path, period_h: float = DAY_H) -> list[dict[str, str]]:
    """Return the validated rows of a trace, which is a table with some of the `COLUMNS`, in any order.

    The column `online` has "always", "never", or windows such as "22:00-06:00 12:00-13:30", with hours up to
    `period_h`.

    Raises:
        OperatorError: If a column is unknown or a value is invalid. The message names the file and the row.
    """
    table = read_table(path)
    standard_names = {loosen_name(name): name for name in COLUMNS}  # headers may be spelled loosely
    columns = {standard_names.get(loosen_name(name), name): cells for name, cells in table.columns.items()}
    if unknown := ", ".join(sorted(set(columns) - set(COLUMNS))):
        raise OperatorError(f"{path} has {unknown}: a trace has the columns {', '.join(COLUMNS)}, or some of them")

    rows: list[dict[str, str]] = []
    for cells in zip(*columns.values(), strict=True):
        rows.append({name: cell.strip() for name, cell in zip(columns, cells, strict=True)})

    seen = set[str]()
    for number, row in zip(table.rows, rows, strict=True):
        try:
            _check_row(row, seen, period_h)
        except ValueError as error:
            raise OperatorError(f"{path}, row {number}: {error}") from None
    return rows


def _check_row(row: Mapping[str, str], seen: set[str], period_h: float) -> None:
    """Raise ValueError for an invalid cell, and add the row's client to the names that were `seen`."""
    for name, text in row.items():
        if name == "client":
            if not text or text in seen:
                raise ValueError(f"client {text!r} occurs twice" if text else "the client has no name")
            seen.add(text)
        elif name == "online":
            parse_windows(text, period_h)
        elif not 0 < _parse_number(name, text) < math.inf:
            raise ValueError(f"{name} = {text}: it must be a finite number above 0")


def _parse_number(name: str, text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{name} is {text!r}, not a number") from None


def parse_windows(text: str, period_h: float) -> Windows:
    """Parse "always", "never" or times such as "22:00-06:00 12:00-13:30" into (begin, length) windows in seconds.

    Raises:
        ValueError: If the text has another form, or a time exceeds the period of `period_h` hours.
    """
    if text == "always":
        return ((0.0, period_h * HOUR_S),)
    if text == "never":
        return ()

    period_s = period_h * HOUR_S
    windows: list[tuple[float, float]] = []
    for part in text.split() or [text]:  # an empty text is refused as well
        match = _WINDOW.fullmatch(part)
        if not match:
            raise ValueError(f"online is {part!r}; it takes always, never, or windows such as 22:00-06:00")

        begin_h, begin_min, end_h, end_min = map(int, match.groups())
        begin_s = (begin_h + begin_min / 60) * HOUR_S
        end_s = (end_h + end_min / 60) * HOUR_S
        if max(begin_s, end_s) > period_s:
            raise ValueError(f"{part} exceeds the period of {period_h:g} hours (period_h)")
        length_s = (end_s - begin_s) % period_s or period_s  # equal times mean the whole period
        windows.append((begin_s, length_s))
    return _merge_windows(windows, period_s)


def _merge_windows(windows: Iterable[tuple[float, float]], period_s: float) -> Windows:
    """Return the same times as (begin, length) windows that do not touch. A window that is always open starts at 0."""
    # Cut each window at the end of the period, into (begin, end) intervals within one period.
    intervals: list[tuple[float, float]] = []
    for begin, length in windows:
        begin %= period_s
        end = begin + length
        intervals.append((begin, min(end, period_s)))
        if end > period_s:
            intervals.append((0.0, min(end, 2 * period_s) - period_s))

    merged: list[tuple[float, float]] = []
    for begin, end in sorted(intervals):
        if end <= begin:
            continue
        if merged and begin <= merged[-1][1]:  # it touches the previous interval
            previous_begin, previous_end = merged[-1]
            merged[-1] = (previous_begin, max(end, previous_end))
        else:
            merged.append((begin, end))

    # Join the last interval with the first one if they meet at the end of the period (midnight).
    if len(merged) > 1:
        first_begin, first_end = merged[0]
        last_begin, last_end = merged[-1]
        if first_begin == 0 and last_end == period_s:
            merged = [*merged[1:-1], (last_begin, period_s + first_end)]
    return tuple((begin, end - begin) for begin, end in merged)
