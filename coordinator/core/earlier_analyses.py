"""Restarts analyses that an earlier release left unfinished, in the same run, with this release's disclosure rules."""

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
    """Restart each unfinished analysis whose algorithm's file has changed since it began.

    The open attempt fails, and the next one follows the new algorithm's first plan. If the algorithm refuses the
    analysis, the run fails. Only the leader may call this, before it advances a round.

    Args:
        store: The coordinator's database.
        blobs: Has each run's newest version, from which it begins again.
        algorithms: The files of installed algorithms by name, and their time limit.
        begin: `AggregationWorker.begin`, which lets an algorithm plan its first round.
    """
    algorithm_files, _ = algorithms
    for key, state, recipe, base in store.studies.unfinished():
        file = installed(algorithm_files).get(recipe.strategy.name)
        if not file or digest(file) == recipe.strategy.sha256:
            continue

        strategy = recipe.strategy.model_copy(update={"sha256": ""})  # `begin` fills in the new one
        # Allow for the rounds so far, those that count people first, and the analysis' own.
        rounds = key.round + MOST_COUNTS + recipe.rounds
        try:
            new_recipe = recipe.model_copy(update={"strategy": strategy, "rounds": rounds})
            start = begin(new_recipe, base, (), blobs, algorithms)  # (): no list of approved clients
        except OperatorError as error:
            store.rounds.fail(key, state, error.detail, retry=False)
            continue

        if not start.plan:
            continue
        is_retried = store.rounds.fail(key, state, "the analysis starts again after an upgrade", retry=True)
        if is_retried:
            store.studies.replan(key, start.recipe, start.plan.model_copy(update={"trains": False}))
            log.info("analysis restarted", extra={"run": key.run})
