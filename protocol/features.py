"""What older agents lack, and what happens to a run that has one. An agent lists its features in each poll."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

MODEL = "model"  # takes a small model with its assignment
ROUNDS = "rounds"  # reads how many rounds the run has
TOTAL_WEIGHT = "total_weight"  # quantizes by a bound on the sum of the weights
WIDE_RING = "wide_ring"  # masks in a ring of 48 bits
LONG_BLOCK = "long_block"  # sums statistics and large metrics in the auxiliary block
TASK_TERMS = "task_terms"  # reads task_sha256 and task_options
FLOWER_MESSAGES = "flower_messages"  # reads train.flower
TOTALS_ANSWERS = "totals_answers"  # follows the other sites' signed answers about their totals
TASK_DEFAULTS = "task_defaults"  # has the settings and metrics that the defaults of built-in tasks name
SCALED = "scaled"  # masks in 16 bits with a scale for each tensor, and downloads a model's change
LATE_UPDATES = "late_updates"  # keeps training after its round has closed, and checks the late updates in a sum
RUN_LR = "run_lr"  # reads the learning rate before its decay
AUTO_STRATEGY = "auto_strategy"  # repeats its data, and downloads and sends control variates
KEPT_WORK = "kept_work"  # keeps training when an attempt ends, and sends the same update in the next
ONE_SUM = "one_sum"  # has the variants of SCAFFOLD and `auto` in `methods`
PREPARES = "prepares"  # gets shared values for a first model, and compares that with the other sites'
COUNT = "count"  # counts its examples before round 1, follows a timetable, and sends metrics with open names
# An agent lists this one in `AgentInfo.features`, because the header is full. Without it, a site has no open arguments,
# evaluates each model with its current code, and can't describe a script without sending a model.
RUN_CODE = "run_code"
# Also listed there. Without it, a site compares all sums from one model, and sums no shared values by column.
SAME_UPDATES = "same_updates"
# Also listed there. Without it, a site's rounds send all tensors, its runs' models lack their library's files, and its
# script ends with the last version.
FINE_TUNING = "fine_tuning"
LATER_FEATURES = (RUN_CODE, SAME_UPDATES, FINE_TUNING)


class Introduction(NamedTuple):
    """The first release with a feature, and what happens with an agent that lacks it."""

    release: tuple[int, int]
    without: str


OLDER_AGENTS = {
    MODEL: Introduction((0, 2), "it downloads the model"),
    ROUNDS: Introduction((0, 2), "its assignments lack that number, and the round of its last counted state"),
    TOTAL_WEIGHT: Introduction((0, 2), "its rounds are quantized by max_weight, which is less precise"),
    WIDE_RING: Introduction((0, 2), "its first rounds have 32 bits, which is less precise"),
    LONG_BLOCK: Introduction((0, 3), "its rounds clip BatchNorm's statistics, and cap each weight at 65,536"),
    TASK_TERMS: Introduction((0, 3), "it is left out of runs that have one of them"),
    FLOWER_MESSAGES: Introduction((0, 4), "sites ask their own ServerApp; a run whose messages change is refused"),
    TOTALS_ANSWERS: Introduction((0, 4), "its site's own answer counts as no"),
    TASK_DEFAULTS: Introduction((0, 4), "its runs lack these defaults, with a warning"),
    SCALED: Introduction((0, 4), "its rounds have 32 bits, and it downloads each model whole"),
    LATE_UPDATES: Introduction((0, 4), "its rounds wait for slow sites"),
    RUN_LR: Introduction((0, 5), "it only gets the round's rate"),
    AUTO_STRATEGY: Introduction((0, 5), "a running run of auto leaves it out"),
    KEPT_WORK: Introduction((0, 5), "an interrupted attempt counts as failed, and it trains again"),
    ONE_SUM: Introduction(
        (0, 6), "a new run of SCAFFOLD has two sums, or is refused if these would reveal a site; others leave it out"
    ),
    PREPARES: Introduction(
        (0, 6), "it builds no first model with shared values or by comparison, and approves the values separately"
    ),
    COUNT: Introduction((0, 7), "a new run of auto is FedAvg, and says so; a running one leaves it out"),
}
FEATURES = ",".join(OLDER_AGENTS)  # every agent of this release has these
MAX_HEADER_CHARS = 200  # coordinators ignore the rest of an agent's list


def has_run_code(info: Mapping[str, Any]) -> bool:
    return RUN_CODE in info.get("features", ())


def has_fine_tuning(info: Mapping[str, Any]) -> bool:
    return FINE_TUNING in info.get("features", ())


def lacks(info: Mapping[str, Any], feature: str) -> bool:
    """Return whether an agent is too old for a feature. `info` is what the coordinator has stored of it.

    An agent that has listed no features yet is judged by its version.
    """
    if listed := info.get("knows"):
        return feature not in listed
    version = re.match(r"(\d{1,9})\.(\d{1,9})\.", info.get("version", ""))
    return version is not None and (int(version[1]), int(version[2])) < OLDER_AGENTS[feature].release
