"""Simulated times of one client in one round: download, training, upload, and interruptions."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from typing import Literal

from .devices import HOUR_S, Device
from .settings import World

LostBy = Literal["left", "hours", "crashed"]
_CRASHES = 1000  # maximum number per training


@dataclass(frozen=True, kw_only=True, slots=True)
class Load:
    """A client's work in a round. examples: to train on, over all epochs; units: number of epochs, or of steps."""

    down_bytes: int
    up_bytes: int
    examples: int
    units: int


@dataclass(frozen=True, kw_only=True, slots=True)
class ClientTiming:
    """When a client that starts at `begins_s` has the model, has trained and has delivered, in simulated seconds.

    lost_s: when it drops out; infinity if it does not. lost_by: the reason: randomly, at the end of its online hours,
    or by a crash.
    version: the version that it trains from. units: amount of work in its update, which may be less than its load.
    """

    client: str
    version: int
    begins_s: float
    downloaded_s: float
    trained_s: float
    uploaded_s: float
    lost_s: float
    lost_by: LostBy
    units: int
    load: Load

    @property
    def lost(self) -> bool:
        return self.lost_s < self.uploaded_s

    @property
    def ends_s(self) -> float:
        """When it has delivered or dropped out."""
        return min(self.uploaded_s, self.lost_s)

    @property
    def partial(self) -> bool:
        return self.units < self.load.units

    def bytes_at(self, at_s: float) -> tuple[int, int]:
        """Bytes downloaded and uploaded until then."""
        at_s = min(at_s, self.ends_s)
        down = _share(at_s - self.begins_s, self.downloaded_s - self.begins_s)
        up = _share(at_s - self.trained_s, self.uploaded_s - self.trained_s)
        return round(self.load.down_bytes * down), round(self.load.up_bytes * up)


def play(
    world: World,
    device: Device,
    load: Load,
    *,
    client: str,
    version: int,
    begins_s: float,
    draw: random.Random,
    masked: bool = False,
    slow: int | None = None,
    until_s: float = math.inf,
) -> ClientTiming:
    """The times of a client that starts at `begins_s`, when it is online.

    slow: the units that a straggler completes in the time in which others complete all.
    until_s: it stops training early enough to deliver by then, after as many whole units as fit, at least one.
    After a crash, a plain round's client resumes from its last checkpoint. A masked one has lost its keys and drops
    out.
    """
    down_s = 8e-6 * load.down_bytes / device.down_mbit_s
    up_s = 8e-6 * load.up_bytes / device.up_mbit_s
    train_s = load.examples / device.examples_per_s
    room = 1.0 if until_s == math.inf else (until_s - begins_s - down_s - up_s) / max(train_s, 1e-9)
    fits = min(load.units, max(1, int(load.units * room + 1e-9)))
    train_s *= fits / load.units
    leaves = draw.random() < world.dropout
    when = draw.random()
    crashed_s, took_s = _crashes(world, train_s, draw, masked)
    downloaded_s = begins_s + down_s
    trained_s = downloaded_s + took_s
    uploaded_s = trained_s + up_s
    lost: list[tuple[float, LostBy]] = [(downloaded_s + crashed_s, "crashed")]
    if leaves:
        lost.append((begins_s + when * (down_s + took_s + up_s), "left"))
    if (away_s := device.until(begins_s)) < uploaded_s:
        lost.append((away_s, "hours"))
    lost_s, lost_by = min(lost)
    return ClientTiming(
        client=client,
        version=version,
        begins_s=begins_s,
        downloaded_s=downloaded_s,
        trained_s=trained_s,
        uploaded_s=uploaded_s,
        lost_s=lost_s,
        lost_by=lost_by,
        units=fits if slow is None else min(slow, fits),
        load=load,
    )


def _crashes(world: World, train_s: float, draw: random.Random, masked: bool) -> tuple[float, float]:
    """When a crash makes the client drop out, in seconds of training (infinity: never), and the training's duration."""
    if not world.crashes_per_h:
        return math.inf, train_s
    clock_s = done_s = 0.0
    for _ in range(_CRASHES):
        gap_s = -math.log(1 - draw.random()) * HOUR_S / world.crashes_per_h
        if done_s + gap_s >= train_s:
            return math.inf, clock_s + train_s - done_s
        if masked:
            return gap_s, train_s
        clock_s += gap_s + world.restart_s
        done_s = (done_s + gap_s) // world.checkpoint_s * world.checkpoint_s
    return clock_s, math.inf


def _share(part: float, whole: float) -> float:
    return min(1.0, max(0.0, part / whole)) if whole > 0 else float(part >= 0)
