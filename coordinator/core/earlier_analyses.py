"""Analyses that an earlier release left unfinished start again, under the same run, with today's disclosure rules."""

from __future__ import annotations

import logging
from collections.abc import Callable

from murmur.aggregation.algorithm.installed import digest, installed
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import MOST_COUNTS

from ..blobs import Blobs
from ..store import Store
from .aggregation_worker import Installed
from .first_model import Start

log = logging.getLogger(__name__)


def restart_analyses(store: Store, blobs: Blobs, algorithms: Installed, begin: Callable[..., Start]) -> None:
    """Only the leader may call it, before it advances a round. begin: `AggregationWorker.begin`."""
    for key, state, recipe, base in store.studies.unfinished():
        file = installed(algorithms[0]).get(recipe.strategy.name)
        if not file or digest(file) == recipe.strategy.sha256:
            continue
        strategy = recipe.strategy.model_copy(update={"sha256": ""})
        rounds = key.round + MOST_COUNTS + recipe.rounds
        try:
            start = begin(
                recipe.model_copy(update={"strategy": strategy, "rounds": rounds}), base, (), blobs, algorithms
            )
        except OperatorError as error:
            store.rounds.fail(key, state, error.detail, retry=False)
            continue
        if start.plan and store.rounds.fail(key, state, "the analysis starts again after an upgrade", retry=True):
            store.studies.replan(key, start.recipe, start.plan.model_copy(update={"trains": False}))
            log.info("analysis restarted", extra={"run": key.run})
