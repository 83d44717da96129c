"""Takes the settings that a recipe leaves out from a Flower app's run, and says what it took."""

import math
from collections.abc import Mapping
from typing import Any

from ..errors import OperatorError
from ..flower_apps import NAMES_STRATEGY, AppRun, Noise, Rule, Sampling
from ..flower_messages import FlowerMessages
from ..system import toml
from .adoption import Adoption
from .privacy import SMALLEST_SUM
from .recipe import Recipe
from .rounds import Strategy

# The keys of [strategy] that say which algorithm runs. A recipe that sets one of them names a strategy of its own.
ALGORITHM_KEYS = ("name", "flower", "combine", "server", "server_lr", "server_options")
MAX_SHOWN_CHARACTERS = 24  # of a setting's value


def adopt(app: AppRun, chosen: Mapping[str, Any], *, clients: int, masked: bool) -> Adoption:
    """Return what a run takes from the app.

    Args:
        app: The run that the app's ServerApp would start.
        chosen: The settings that are decided, by dotted key. They win.
        clients: The number of clients that may take part; 0 if there are none yet.
        masked: Whether the run has secure aggregation.

    Raises:
        OperatorError: Murmur can't follow a part of the app, and the user has not replaced it.
    """
    return _Adopter(app, chosen, clients, masked).adopt()


def adopt_from_sites(apps: Mapping[str, AppRun], chosen: Mapping[str, Any], *, clients: int, masked: bool) -> Adoption:
    """Return what a run takes from the apps that its sites have installed, which are given by site.

    Raises:
        OperatorError: As in `adopt`, or the sites' apps differ in a setting that the recipe leaves out.
    """
    result = Adoption()
    source_by_key: dict[str, str] = {}
    for site, app in apps.items():
        adoption = adopt(app, chosen, clients=clients, masked=masked)
        for key, value in adoption.defaults.items():
            source = source_by_key.setdefault(key, site)
            if result.defaults.setdefault(key, value) != value:
                examples = f"{result.defaults[key]} at {source}, {value} at {site}"
                raise OperatorError(
                    f"the sites' Flower apps differ in {key} ({examples}): set it in the recipe", key=key
                )
        result.lines = max(result.lines, adoption.lines, key=len)
        result.differences += [text for text in adoption.differences if text not in result.differences]
    return result


class _Adopter:
    """Goes through the parts of an app's run, and collects an `Adoption`."""

    def __init__(self, app: AppRun, chosen: Mapping[str, Any], clients: int, masked: bool) -> None:
        self._app = app
        self._clients = clients
        self._masked = masked
        self._result = Adoption()
        self._replaced: list[str] = []

        self._chosen = chosen
        self._algorithm = {name: chosen[f"strategy.{name}"] for name in ALGORITHM_KEYS if f"strategy.{name}" in chosen}

    def adopt(self) -> Adoption:
        app = self._app
        self._check_obstacles()
        is_decided = self._chosen.get("rounds") == 0 or (self._algorithm and "dp.mode" in self._chosen)
        if not is_decided or app.strategy:
            self._result.differences += app.differences
        if app.only_answers:
            return self._adopt_query()

        summary = [self._adopt_rule(app.rule)]
        if app.rounds is not None:
            rounds = self._offer("rounds", app.rounds)
            summary.append("1 round" if rounds == 1 else f"{rounds:,} rounds")
        size = self._chosen.get("cohort.size") or self._clients
        if app.sampling:
            size = self._adopt_sampling(app.sampling)
            summary.append(f"{size:,} of {self._clients:,} clients in each" if size < self._clients else "all clients")
        if app.strategy:
            self._say("Flower app", ", ".join(summary))
        if app.needs_updates and self._keeps(app.rule):
            self._say("Masks", "off, because this strategy needs each client's update; a real run needs --plain")
        elif app.has_masks:
            self._say("Masks", "Murmur's own replace SecAgg" if self._masked else "off, although the app has SecAgg")

        self._adopt_settings()
        if app.noise:
            self._adopt_noise(app.noise, size)
        elif app.strategy:
            self._offer("dp.mode", "off")
        self._say("Not run", ", ".join(app.not_run))
        self._say("The recipe replaces", "; ".join(self._replaced))
        return self._result

    def _check_obstacles(self) -> None:
        chosen_keys = {*self._chosen, *([NAMES_STRATEGY] if self._algorithm else [])}
        for obstacle in self._app.obstacles:
            if chosen_keys.isdisjoint(obstacle.unless):
                raise OperatorError(f"Murmur can't run this Flower app as it is: {obstacle.problem}. {obstacle.remedy}")
            may_lose_noise = obstacle.unless == (NAMES_STRATEGY,) and "dp.mode" not in self._chosen
            without_noise = ". Noise that such code adds is left out" if may_lose_noise else ""
            self._result.differences.append(
                f"the recipe decides instead of the app, because {obstacle.problem}{without_noise}"
            )

    def _adopt_query(self) -> Adoption:
        trains = self._offer("rounds", 0)  # which the sites then refuse
        self._adopt_messages()
        if not trains and self._offer("totals", True):
            self._say("Flower app", "a query; each result is the total over the clients (totals = false gives means)")
        return self._result

    def _adopt_rule(self, rule: Rule | None) -> str:
        """Adopt the app's rule unless the recipe names another algorithm, and return the name of the one that runs."""
        if rule is None:
            return _describe_algorithm(self._algorithm)
        if not self._keeps(rule):
            self._replaced.append(f"{self._app.strategy} with {_describe_algorithm(self._algorithm)}")
            return _describe_algorithm(self._algorithm)

        if self._app.needs_updates and self._masked:
            raise OperatorError(
                f"the Flower app's {self._app.strategy} needs each client's update, which masks hide: add --plain, or "
                "set secure.on = false. The coordinator then sees these updates"
            )

        self._offer("strategy.name", rule.name)
        self._offer("strategy.flower", rule.flower)
        if rule.name == "fedxgb" and "metrics" not in self._chosen:  # that of Flower's XGBoost apps
            self._result.defaults["metrics"] = ("auc", *Recipe.model_fields["metrics"].default)
        self._offer("strategy.mu", rule.mu)
        self._offer_options("strategy.options", rule.options)
        self._offer_options("strategy.flower_options", rule.flower_options)
        if not self._has_noise:
            self._offer("strategy.weighting", rule.weighting)
        return self._app.strategy

    def _keeps(self, rule: Rule | None) -> bool:
        """Return whether the recipe names no algorithm, or this one."""
        if rule is None:
            return False
        return not self._algorithm or _algorithm_of(self._algorithm) == _algorithm_of(rule.model_dump())

    def _adopt_sampling(self, sampling: Sampling) -> int:
        """Adopt the size of a round's cohort and its minimum, and return the size; 0 if there are no clients yet."""
        clients = self._clients
        size = min(max(int(clients * sampling.fraction), sampling.at_least, 1), clients)
        needs_number = self._has_noise or sampling.fraction < 1
        is_chosen = "cohort.size" in self._chosen
        if needs_number and not clients and not self._chosen.get("cohort.size"):
            raise OperatorError(
                "the Flower app's rounds depend on the number of clients, and none has its task yet: start the agents "
                "first, or set cohort.size",
                key="cohort.size",
            )

        if is_chosen:
            chosen_size = self._chosen["cohort.size"] or clients
            is_own_choice = any("cohort.size" in obstacle.unless for obstacle in self._app.obstacles)
            if clients and chosen_size != size and not is_own_choice:
                self._replaced.append(f"{size:,} clients per round with {chosen_size:,}")
            size = chosen_size
        else:
            size = self._raise_size(size)
        if self._has_noise and not self._chosen.get("cohort.size"):
            self._result.defaults["cohort.size"] = size  # the noise needs a fixed number, also for "all"
        elif not is_chosen:
            self._result.defaults["cohort.size"] = size if size < clients else 0

        needed = max(sampling.at_least, sampling.waits_for, 1)
        if 0 < clients < needed:
            self._result.differences.append(f"Flower would wait for {needed:,} clients; this run has {clients:,}")
        if "cohort.min" not in self._chosen:
            minimum = max(min(needed, size or needed), math.ceil(sampling.must_deliver * size))
            self._result.defaults["cohort.min"] = max(minimum, SMALLEST_SUM if self._masked else 1)
        return size

    def _raise_size(self, size: int) -> int:
        """Return the app's number of clients per round, raised to what masks and the recipe's minimum need."""
        if not self._clients:
            return size
        if (minimum := self._chosen.get("cohort.min", 0)) > size:
            if size < self._clients:
                self._replaced.append(f"{size:,} clients per round with cohort.min = {minimum:,}")
            return minimum
        if self._masked and size < SMALLEST_SUM:
            if size < self._clients:
                self._result.differences.append(
                    f"the app draws {size} of the clients in each round, and masks need {SMALLEST_SUM}, so this run "
                    "draws that many: --plain keeps the app's number"
                )
            return SMALLEST_SUM
        return size

    def _adopt_settings(self) -> None:
        for name, value in self._app.train.items():
            if name != "epochs" or not self._chosen.get("train.steps"):  # steps replace epochs
                self._offer(f"train.{name}", value)
        self._adopt_messages()

    def _adopt_messages(self) -> None:
        if not self._app.messages or "train.flower" in self._chosen:
            return
        self._result.defaults["train.flower"] = self._app.messages

        messages = FlowerMessages.model_validate(self._app.messages)
        settings = {key: f"{key} = {_shown(value)}" for key, value in messages.first_config.items()}
        last_config = messages.config("train", max(map(int, messages.train), default=1))
        for key in sorted(messages.changing_keys):
            ending = f" and {_shown(last_config[key])} at last" if key in last_config else ""
            settings[key] = f"{settings[key]} at first{ending}" if key in settings else f"{key} in some rounds"
        self._say("It sends", ", ".join(settings.values()))

    @property
    def _has_noise(self) -> bool:
        """Whether the run takes the app's noise."""
        return self._app.noise is not None and self._chosen.get("dp.mode") not in ("off", "local")

    def _adopt_noise(self, noise: Noise, size: int) -> None:
        if not self._has_noise:
            self._replaced.append(f'the app\'s differential privacy with dp.mode = "{self._chosen["dp.mode"]}"')
            return

        self._offer("dp.mode", "central")
        self._offer("strategy.weighting", "uniform")
        clip_norm = self._offer("dp.clip_norm", noise.clip_norm)
        others = {key: self._offer(f"dp.{key}", value) for key, value in noise.others.items()}

        multiplier = noise.mean_sd * size  # Murmur adds the noise to the sum, and then divides by the size
        if "bit_noise" in others and self._offer("dp.adaptive", True):  # see `Dp.sum_noise_multiplier`
            multiplier = (multiplier**-2 + (2 * others["bit_noise"]) ** -2) ** -0.5
        is_own_noise = self._offer("dp.noise_multiplier", multiplier) == multiplier

        if is_own_noise and size < noise.clients:
            self._result.differences.append(
                f"the app's noise is meant for {noise.clients:,} clients per round, and this run has {size:,}: as in "
                "Flower, it then protects less"
            )

        amount = f" of SD {noise.mean_sd * clip_norm:.3g}" if is_own_noise else ""
        self._say(
            "Differential privacy",
            f"updates are clipped to {clip_norm:g}, and their mean gets noise{amount}. For the guarantee, all clients "
            "weigh the same; Flower weighs them by their examples",
        )

    def _offer(self, key: str, value: Any) -> Any:
        """Make the app's value the default of a key, and return the value that the run has."""
        if key not in self._chosen:
            self._result.defaults[key] = value
            return value
        if self._chosen[key] != value:
            self._replaced.append(f"{key} = {_shown(value)} with {_shown(self._chosen[key])}")
        return self._chosen[key]

    def _offer_options(self, key: str, options: Mapping[str, Any]) -> None:
        """Add the app's options to those that the recipe has in the table `key`."""
        chosen_options = self._chosen.get(key, {})
        self._result.defaults[key] = {**options, **chosen_options}
        for name, value in options.items():
            if chosen_options.get(name, value) != value:
                self._replaced.append(f"{name} = {_shown(value)} with {_shown(chosen_options[name])}")

    def _say(self, title: str, text: str) -> None:
        if text:
            self._result.lines.append(f"{title}: {text}.")


def _algorithm_of(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of [strategy] that say which algorithm runs, with defaults for those that are missing."""
    defaults = Strategy()
    return {key: values.get(key, getattr(defaults, key)) for key in ALGORITHM_KEYS}


def _describe_algorithm(values: Mapping[str, Any]) -> str:
    """Return words such as "fedprox" or "fedavg (combine = "median")"."""
    algorithm = _algorithm_of(values)
    defaults = _algorithm_of({})
    name = algorithm.pop("name")
    if name == defaults["name"] and algorithm["flower"]:
        name = algorithm.pop("flower")
    others = [f"{key} = {_shown(value)}" for key, value in algorithm.items() if value != defaults[key]]
    return f"{name} ({', '.join(others)})" if others else name


def _shown(value: Any) -> str:
    text = f"{value:.6g}" if isinstance(value, float) else toml.value(value)
    return text if len(text) <= MAX_SHOWN_CHARACTERS else text[: MAX_SHOWN_CHARACTERS - 1] + "…"
