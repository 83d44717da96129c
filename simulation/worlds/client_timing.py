"""Simulated times of one client in one round: download, training, upload, and interruptions."""

import math
import random
from dataclasses import dataclass
from typing import Literal

from .devices import HOUR_S, Device
from .settings import World

LostBy = Literal["left", "hours", "crashed"]
_MAX_CRASHES = 1000  # in one training; after these, the client drops out
_MBIT_PER_BYTE = 8e-6


@dataclass(frozen=True, kw_only=True, slots=True)
class Load:
    """A client's work in a round.

    Attributes:
        examples: The number of examples to train on, over all epochs.
        units: The number of epochs, or of steps if the recipe counts these.
    """

    down_bytes: int
    up_bytes: int
    examples: int
    units: int


@dataclass(frozen=True, kw_only=True, slots=True)
class ClientTiming:
    """When a client that starts at `begins_s` has the model, has trained and has delivered, in simulated seconds.

    Attributes:
        version: The version that it trains from.
        lost_s: When it drops out; infinity if it does not.
        lost_by: Why it drops out: it "left" at random, its online "hours" ended, or it "crashed".
        units: The number of epochs or steps in its update, which may be less than that of its `load`.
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
        """Return the bytes that the client has downloaded and uploaded by this time."""
        at_s = min(at_s, self.ends_s)
        down_share = _completed_share(at_s - self.begins_s, self.downloaded_s - self.begins_s)
        up_share = _completed_share(at_s - self.trained_s, self.uploaded_s - self.trained_s)
        return round(self.load.down_bytes * down_share), round(self.load.up_bytes * up_share)


def simulate_client_timing(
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
    """Simulate one client's download, training and upload, and whether it drops out on the way.

    Args:
        world: The rates of dropouts and crashes.
        device: The client's speeds and online hours.
        load: What it has to download, train on and upload.
        client: Its name.
        version: The version that it trains from.
        begins_s: When it starts. It is online then.
        draw: The source of randomness.
        masked: Whether the round is masked. After a crash, a client in a masked round has lost its keys and drops out;
            in a plain round, it resumes from its last checkpoint.
        slow: For a straggler, the units (epochs or steps) that it completes in the time in which others complete all.
        until_s: It stops training early enough to deliver by then, after as many whole units as fit, but at least one.
    """
    down_s = _MBIT_PER_BYTE * load.down_bytes / device.down_mbit_s
    up_s = _MBIT_PER_BYTE * load.up_bytes / device.up_mbit_s
    train_s = load.examples / device.examples_per_s

    # Shorten the training to the units that fit before `until_s`.
    share_that_fits = 1.0
    if until_s != math.inf:
        share_that_fits = (until_s - begins_s - down_s - up_s) / max(train_s, 1e-9)
    units = min(load.units, max(1, int(load.units * share_that_fits + 1e-9)))
    train_s *= units / load.units

    leaves = draw.random() < world.dropout
    leaves_after_share = draw.random()  # of its whole time
    fatal_crash_s, train_with_restarts_s = _simulate_crashes(world, train_s, draw, masked)
    downloaded_s = begins_s + down_s
    trained_s = downloaded_s + train_with_restarts_s
    uploaded_s = trained_s + up_s

    # The earliest cause of a dropout applies.
    dropouts: list[tuple[float, LostBy]] = [(downloaded_s + fatal_crash_s, "crashed")]
    if leaves:
        dropouts.append((begins_s + leaves_after_share * (down_s + train_with_restarts_s + up_s), "left"))
    offline_s = device.online_until(begins_s)  # infinity if it is always online
    if offline_s < uploaded_s:
        dropouts.append((offline_s, "hours"))
    lost_s, lost_by = min(dropouts)

    return ClientTiming(
        client=client,
        version=version,
        begins_s=begins_s,
        downloaded_s=downloaded_s,
        trained_s=trained_s,
        uploaded_s=uploaded_s,
        lost_s=lost_s,
        lost_by=lost_by,
        units=units if slow is None else min(slow, units),
        load=load,
    )


def _simulate_crashes(world: World, train_s: float, draw: random.Random, masked: bool) -> tuple[float, float]:
    """Draw the crashes of a training that would take `train_s` without any.

    In a masked round, the first crash is fatal. In a plain round, the client restarts from its last checkpoint, and
    gives up only after `_MAX_CRASHES`.

    Returns:
        How long after the start of training the client drops out (infinity if it does not), and how long the training
        takes with restarts and repeated work (infinity if it gives up; `train_s` in a masked round).
    """
    if not world.crashes_per_h:
        return math.inf, train_s

    elapsed_s = 0.0
    saved_s = 0.0  # the training up to the last checkpoint
    for _ in range(_MAX_CRASHES):
        until_crash_s = -math.log(1 - draw.random()) * HOUR_S / world.crashes_per_h  # exponentially distributed
        if saved_s + until_crash_s >= train_s:
            return math.inf, elapsed_s + train_s - saved_s
        if masked:
            return until_crash_s, train_s
        elapsed_s += until_crash_s + world.restart_s
        saved_s = (saved_s + until_crash_s) // world.checkpoint_s * world.checkpoint_s
    return elapsed_s, math.inf


def _completed_share(elapsed_s: float, duration_s: float) -> float:
    """Return how much of a transfer is complete, from 0 to 1. `elapsed_s` is negative before it begins."""
    if duration_s > 0:
        return min(1.0, max(0.0, elapsed_s / duration_s))
    return 1.0 if elapsed_s >= 0 else 0.0
