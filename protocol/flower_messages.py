"""What a Flower app's ServerApp sends with the model in each round: the value of a recipe's `train.flower`."""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from .recipes.base import Section

Scalar = bool | int | float | str
Config = dict[str, Scalar | list[Scalar]]
# The settings that apply from each of these rounds on. A round's number is text, as every key in TOML and JSON is.
ConfigsByRound = dict[Annotated[str, Field(pattern=r"^[1-9][0-9]{0,6}$")], Config]

ROUND_KEY = "server-round"
WEIGHT_KEY = "num-examples"


class FlowerMessages(Section):
    """The settings in a ServerApp's messages, and the names under which it sends and expects things.

    Attributes:
        train: The settings for training.
        evaluate: The settings for evaluation; empty if the ServerApp asks for none.
        round_keys: The settings whose value is the round's number.
        arrays_key: The name of the model's record in a message.
        config_key: The name of the settings' record in a message.
        weight_key: The metric of a reply that gives its weight.
        loss_key: The metric of a reply that gives its training loss.
    """

    train: ConfigsByRound = Field(default={})
    evaluate: ConfigsByRound = Field(default={})
    round_keys: tuple[str, ...] = (ROUND_KEY,)
    arrays_key: str = "arrays"
    config_key: str = "config"
    weight_key: str = WEIGHT_KEY
    loss_key: str = "train_loss"

    def config(self, kind: str, round: int) -> dict[str, Any]:
        """Return the settings of a round's message of the kind "train", "evaluate" or "query".

        An evaluation that the ServerApp never asks for gets the settings for training.
        """
        configs = self.evaluate if kind == "evaluate" and self.evaluate else self.train
        return _config_of_round(configs, round) | dict.fromkeys(self.round_keys, round)

    @property
    def first_config(self) -> dict[str, Any]:
        """The settings for training in round 1, without the round's number."""
        return _config_of_round(self.train, 1)

    @property
    def changing_keys(self) -> set[str]:
        """The settings for training whose value depends on the round, without its number."""
        first = self.first_config
        keys = {key for config in self.train.values() for key in config}
        return {key for key in keys for config in self.train.values() if config.get(key) != first.get(key)}

    def describe(self) -> str:
        """Return every setting with each value that it takes, for a site's staff, as in "lr = 0.1, 0.05; mode = a"."""
        values_by_key: dict[str, dict[str, None]] = {}
        for config in (*self.train.values(), *self.evaluate.values()):
            for key, value in config.items():
                values_by_key.setdefault(key, {})[str(value)] = None
        return "; ".join(f"{key} = {', '.join(values)}" for key, values in values_by_key.items())


def _config_of_round(configs: Mapping[str, Config], round: int) -> dict[str, Any]:
    """Return the settings that apply in a round. The earliest ones also apply before their own round."""
    if not configs:
        return {}
    starts = sorted(map(int, configs))
    latest_start = max((start for start in starts if start <= round), default=starts[0])
    return dict(configs[str(latest_start)])
