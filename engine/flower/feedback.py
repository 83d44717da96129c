"""Finds out whether an app's own strategy lets the clients' results steer later rounds. Imports flwr.

A run follows the messages that the strategy writes without any results, so such a strategy would train differently.
"""

import logging
from collections.abc import Mapping
from typing import Any

from murmur.aggregation.flower.probe import MIN_CLIENTS

from .drivers import Model, Sent
from .own_strategies import invent_answers, without_traces
from .schedule import Schedule
from .server_app import Started, standing_in

log = logging.getLogger(__name__)

MAX_ROUNDS = 12  # enough for a rule that waits several rounds for the loss to fall
CHOICE = "its choice of clients"


def find_feedback(started: Started, schedule: Schedule, model: Model) -> str:
    """Play a newly started strategy's first rounds with invented results, and return what then leaves the schedule.

    The result is a phrase, such as "its setting lr"; empty if nothing does.
    """
    driver = started.driver
    assert driver is not None, "only a strategy has a schedule of several rounds"
    expected = schedule.configs["train"]
    unstable_keys = set[str]()  # such as a path with the time of the start
    try:
        with standing_in(), without_traces():
            for round in range(1, min(len(expected), MAX_ROUNDS) + 1):
                sent = started.first if round == 1 and started.first else driver.configure("train", round)
                if sent is None or round not in expected:
                    return "whether a round trains"
                if round == 1:
                    unstable_keys = _differing_keys(sent.config, expected[round])
                elif change := _change_in(sent, expected[round], schedule, unstable_keys):
                    return change

                answers = invent_answers(model, round, MIN_CLIENTS, scale=0.01)
                driver.aggregate(round, sent, answers)
                if evaluation := driver.configure("evaluate", round):
                    driver.aggregate_evaluation(round, evaluation, answers)
    except Exception:
        log.info("the app's strategy failed on invented results", exc_info=True)
    return ""


def _change_in(sent: Sent, expected: Mapping[str, Any], schedule: Schedule, unstable_keys: set[str]) -> str:
    if keys := _differing_keys(sent.config, expected) - unstable_keys:
        return f"its setting {min(keys)}"
    if sent.nodes not in schedule.cohort_sizes or not sent.is_random:
        return CHOICE
    return ""


def _differing_keys(first: Mapping[str, Any], second: Mapping[str, Any]) -> set[str]:
    return {key for key in {*first, *second} if first.get(key) != second.get(key)}
