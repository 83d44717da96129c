"""Preparations before using flwr. Importing this file does not import flwr."""

import logging
import os
from collections.abc import Generator
from contextlib import contextmanager

HUB = 1  # node id of the sender of the messages, as in Flower's SuperLink


def telemetry_off() -> None:
    """Turn telemetry off. Must run before any import of flwr, which reads the setting once."""
    os.environ["FLWR_TELEMETRY_ENABLED"] = "0"


def set_task_identity() -> None:
    """Set the process identity that flwr 1.37 and later need to create a message."""
    try:
        from flwr.supercore.task_identity import TaskIdentity
    except ImportError:
        return
    TaskIdentity.run_id = HUB
    TaskIdentity.node_id = HUB
    TaskIdentity.task_id = HUB


@contextmanager
def quiet() -> Generator[None]:
    """Hide Flower's log messages below ERROR within the block, because Murmur reports its rounds itself."""
    log = logging.getLogger("flwr")
    previous_level = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    finally:
        log.setLevel(previous_level)
