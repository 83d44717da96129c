"""Limits what a recipe's `train.flower` can make an app do at a real site.

A number that the coordinator sends is like a learning rate. Text may select files, columns or people, and so may any
setting of a query. For these, the site's own copy of the ServerApp decides.
"""

import logging
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import PurePosixPath
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_messages import FlowerMessages

log = logging.getLogger(__name__)

METRIC_KEYS = ("weight_key", "loss_key")  # they choose which of a reply's numbers leave the site


def accepted_messages(
    sent: FlowerMessages, own_messages: Callable[[], FlowerMessages], pinned: Collection[str], *, is_query: bool
) -> FlowerMessages:
    """Return the recipe's messages, with the site's own paths instead of those of the machine that started the run.

    Args:
        sent: The recipe's messages.
        own_messages: A function that asks the site's ServerApp. It is only called if there is something to compare.
        pinned: The settings that the site overrides anyway.
        is_query: Whether the app answers queries.

    Raises:
        OperatorError: The site's ServerApp doesn't send such a value.
    """
    for name in METRIC_KEYS:
        metric = getattr(sent, name)
        if metric != getattr(FlowerMessages(), name) and metric != getattr(own_messages(), name):
            raise OperatorError(f"the run asks for the metric {metric!r}, unlike this site's ServerApp").without_data()

    def accepted(kind: str, round: str, config: Mapping[str, Any]) -> dict[str, Any]:
        settings = {key: value for key, value in config.items() if key not in pinned}
        for key, value in [*settings.items()]:
            if not is_query and not _has_text(value):
                continue
            own_config = own_messages().config(kind, int(round))
            if own_config.get(key) == value:
                continue
            if not _is_path(value, own_config.get(key)):
                raise OperatorError(
                    f"the run sends {key} = {value!r}, and this site's ServerApp does not: give the run and the site "
                    f"the same run_config, or set {key} in its option config"
                ).without_data()

            log.warning("this site's ServerApp decides a path, instead of the run", extra={"setting": key})
            del settings[key]
            settings |= {key: own_config[key]} if key in own_config else {}
        return settings

    by_kind = {
        kind: {round: accepted(kind, round, config) for round, config in getattr(sent, kind).items()}
        for kind in ("train", "evaluate")
    }
    return sent.model_copy(update=by_kind)


def _has_text(value: Any) -> bool:
    return any(isinstance(member, str) for member in (value if isinstance(value, list) else [value]))


def _is_path(value: Any, own_value: Any) -> bool:
    """Return whether a value is an absolute path: "/home/ada/out" is one, and "mmol/L" and "/min" are not."""
    if not isinstance(value, str) or not value.startswith("/"):
        return False
    is_within_folder = len(PurePosixPath(value).parts) > 2
    return is_within_folder or os.path.exists(value) or os.path.exists(str(own_value))
