"""Asks a ServerApp's strategy what it would send in each round. Imports flwr."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from murmur.protocol.flower_apps import Noise
from murmur.protocol.flower_messages import ROUND_KEY, FlowerMessages

from .drivers import Driver, Sent, same_arrays
from .own_strategies import without_traces
from .server_app import Started, standing_in
from .strategies import layers_of, noise_of, own_methods

CONFIGURING_METHODS = {"configure_train", "configure_fit", "configure_evaluate", "num_fit_clients"}
CONFIG_FUNCTIONS = ("on_fit_config_fn", "on_evaluate_config_fn")  # arguments of legacy strategies


@dataclass(kw_only=True)
class Schedule:
    """What a ServerApp sends.

    Attributes:
        configs: The settings by kind, "train" or "evaluate", and by round. Rounds without messages are missing.
        keys: The names of the records, as arguments of `FlowerMessages`.
        cohort_sizes: The numbers of the stand-in's nodes that train in a round.
        is_random: Whether these were always drawn at random.
        noise: The noise of a wrapper for differential privacy in round 1.
        changes_noise: Whether a later round has another.
        oddity: What a run can't send, as a clause; empty if there is nothing like that.
    """

    configs: dict[str, dict[int, Mapping[str, Any]]] = field(default_factory=lambda: {"train": {}, "evaluate": {}})
    keys: dict[str, str] = field(default_factory=dict[str, str])
    cohort_sizes: set[int] = field(default_factory=set[int])
    is_random: bool = True
    noise: Noise | None = None
    changes_noise: bool = False
    oddity: str = ""

    def messages(self) -> FlowerMessages:
        """Return the settings with each change stored once. They are not validated, so they may contain bytes."""
        train = self.configs["train"]
        numbered = [(round, config) for configs in self.configs.values() for round, config in configs.items()]
        round_keys = {ROUND_KEY for _, config in numbered if ROUND_KEY in config}
        if len(train) > 1:  # in a single round, any setting that is 1 would look like its number
            for key in {key for _, config in numbered for key in config}:
                pairs = [(round, config[key]) for round, config in numbered if key in config]
                if len(pairs) >= len(train) and all(type(value) is int and value == round for round, value in pairs):
                    round_keys.add(key)

        values: dict[str, Any] = {kind: _changes(configs, round_keys) for kind, configs in self.configs.items()}
        values |= self.keys
        return FlowerMessages.model_construct(**values, round_keys=tuple(sorted(round_keys)))


def read_schedule(started: Started, rounds: int) -> Schedule:
    """Ask for the messages of this many rounds. A ServerApp without a strategy has only those of its first."""
    schedule = Schedule()
    if started.first:
        kind = "evaluate" if started.first.kind.startswith("evaluate") else "train"
        _add(schedule, started, kind, 1, started.first)
    driver = started.driver
    if driver is None:
        return schedule

    core = layers_of(driver.strategy)[-1]
    for key, attribute in (("weight_key", "weighted_by_key"), ("loss_key", "train_loss_key")):
        if isinstance(name := getattr(core, attribute, None), str):
            schedule.keys[key] = name

    last_round = max(rounds, 2) if _may_change(driver) else 1  # two rounds show which setting is their number
    schedule.noise = noise_of(driver.strategy)
    with standing_in(), without_traces():
        for round in range(1, last_round + 1):
            try:
                for kind in ("train", "evaluate"):
                    if round not in schedule.configs[kind]:
                        _add(schedule, started, kind, round, driver.configure(kind, round))
            except Exception as error:
                if round <= (started.rounds or 1):  # after the app's own rounds, its last settings stay
                    schedule.oddity = f"can't begin round {round} without real clients ({type(error).__name__})"
                break

            noise = noise_of(driver.strategy)
            if round == 1:
                schedule.noise = noise
            schedule.changes_noise |= noise != schedule.noise
    return schedule


def _add(schedule: Schedule, started: Started, kind: str, round: int, sent: Sent | None) -> None:
    if kind == "train":
        schedule.cohort_sizes.add(sent.nodes if sent else 0)
    if sent is None:
        return

    schedule.configs[kind][round] = sent.config
    if kind == "train":
        schedule.keys |= sent.keys
        schedule.is_random &= sent.is_random
        is_same_model = same_arrays(sent.arrays, started.arrays)
        if oddity := sent.oddity or ("" if is_same_model else "another model than the round's"):
            schedule.oddity = f"sends {oddity}"


def _may_change(driver: Driver) -> bool:
    """Return whether the app's own code takes part in writing messages. Flower's writes the same in every round."""
    for layer in layers_of(driver.strategy):
        if own_methods(layer) & CONFIGURING_METHODS or any(getattr(layer, name, None) for name in CONFIG_FUNCTIONS):
            return True
    return False


def _changes(configs: Mapping[int, Mapping[str, Any]], round_keys: set[str]) -> dict[str, dict[str, Any]]:
    """Return the settings of the rounds in which they change, without those that are the round's number."""
    changes: dict[str, dict[str, Any]] = {}
    previous = None
    for round, config in configs.items():
        settings = {key: value for key, value in config.items() if key not in round_keys}
        if settings != previous:
            changes[str(round)] = settings
        previous = settings
    return changes
