"""The settings that an app gets, and which of them it reads. Imports flwr.

An app gets its own settings. A value of the run replaces one only if it differs from the app's, which is its default.
"""

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import Any

from flwr.app import ConfigRecord
from pydantic import ValidationError

from murmur.protocol.flower_apps import TRAIN_SETTINGS, USUAL_NAMES
from murmur.protocol.flower_messages import ROUND_KEY, FlowerMessages
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.training import Train

from ..task.job import Job

# The names that apps use for settings of a run, with "-" for "_".
APP_NAMES = {
    "lr": ("lr", "learning-rate"),
    "epochs": ("local-epochs", "epochs", "max-epochs", "num-epochs"),
    "batch_size": ("batch-size",),
    "mu": ("proximal-mu",),
    "clip_norm": ("clipping-norm",),
}
ROUNDS = "num-server-rounds"


def setting_of(name: str) -> str:
    """Return the setting that a name in an app stands for, or an empty string if there is none."""
    normalized = name.lower().replace("_", "-")
    return next((setting for setting, names in APP_NAMES.items() if normalized in names), "")


def train_settings_of_app(*app_configs: Mapping[str, Any]) -> dict[Any, Any]:
    """Return the settings of [train] that an app's configs contain. The first valid value of each setting wins."""
    settings: dict[str, Any] = {}
    for app_config in app_configs:
        for name, value in app_config.items():
            setting = setting_of(name)
            if setting not in TRAIN_SETTINGS or setting in settings or isinstance(value, bool | str):
                continue
            try:
                validated = Train.model_validate({setting: value})
            except ValidationError:
                continue  # for example 0 epochs, which has another meaning in the app
            settings[setting] = getattr(validated, setting)
    return settings


def mu_of(config: Mapping[str, Any]) -> float:
    """Return the weight of FedProx's term in a message's settings, or 0."""
    values = (value for name, value in config.items() if setting_of(name) == "mu" and isinstance(value, int | float))
    return float(next(values, 0.0))


def default_values() -> dict[str, Any]:
    """Return Murmur's defaults under their usual names, for an app that can't do without one of them."""
    settings = {setting: getattr(Train(), setting) for setting in TRAIN_SETTINGS} | {"mu": 0.0}
    return _under_usual_names(settings) | {ROUNDS: Recipe.model_fields["rounds"].default}


class AppSettings:
    """The settings of one job, or of a call outside any run.

    Attributes:
        messages: What the app's ServerApp sends.
        keys_read: The names that the app has read so far.
    """

    def __init__(
        self,
        job: Job | None,
        messages: FlowerMessages,
        *,
        project_config: Mapping[str, Any],
        site_run_config: Mapping[str, Any],
        site_config: Mapping[str, Any],
    ) -> None:
        """Combine the job's settings with the app's. The site's two options override both."""
        self.messages = messages
        self.keys_read = set[str]()
        self._job = job
        self._project_config = project_config
        self._site_run_config = site_run_config
        self._site_config = site_config

        self._own = train_settings_of_app(messages.first_config, site_run_config, project_config)
        self._of_run = {setting: getattr(job.train if job else Train(), setting) for setting in TRAIN_SETTINGS}
        self._of_run["mu"] = job.mu if job else 0.0
        self._changed = self._find_changes(job) if job else {}

    def _find_changes(self, job: Job) -> dict[str, Any]:
        """Return the run's values that differ from the app's own, and those that only the user has set."""
        changed: dict[str, Any] = {}
        for setting in TRAIN_SETTINGS:
            value = self._of_run[setting]
            is_changed = job.train.sets(setting)
            if setting in self._own:
                # A run that knows the app has taken its values, so that even a default there is somebody's choice.
                is_chosen = is_changed or bool(job.train.flower)
                is_changed = is_chosen and value != self._own[setting]
            if is_changed and not (setting == "epochs" and job.train.steps):  # an app can't count steps instead
                changed[setting] = value
        if job.mu != mu_of(self.messages.first_config):
            changed["mu"] = job.mu
        if job.dp.of_clients:  # for Flower's mods that clip, which would otherwise clip to another norm
            changed["clip_norm"] = job.dp.clip_norm
        return changed

    def run_config(self) -> RunConfig:
        """Return the `run_config` of the app's Context."""
        changed = {setting: value for setting, value in self._changed.items() if setting != "clip_norm"}
        values = _with_changes(self._project_config, changed)
        if self._job and self._job.rounds:
            values[ROUNDS] = self._job.rounds
        return RunConfig(values | dict(self._site_run_config), self.keys_read, _under_usual_names(self._of_run))

    def config(self, kind: str, round: int) -> Config:
        """Return the settings of a message of the kind "train", "evaluate" or "query"."""
        sent = self.messages.config(kind, round)
        values = _with_changes(sent, self._changed)
        if "lr" in self._changed:  # the app's schedule still applies
            for name in self.messages.changing_keys & sent.keys():
                if setting_of(name) == "lr" and "lr" in self._own:
                    values[name] = self._changed["lr"] * sent[name] / self._own["lr"]
        fallbacks = _under_usual_names(self._of_run) | {ROUND_KEY: round}
        return Config(values | dict(self._site_config), self.keys_read, fallbacks)

    def unread(self, train: Train) -> list[str]:
        """Return the recipe's keys that the user has changed in vain, because the app has not read them."""
        settings_read = {setting_of(str(key)) for key in self.keys_read} - {"clip_norm"}
        unread: list[str] = []
        for name in Train.model_fields:
            is_changed = name in self._changed if name in TRAIN_SETTINGS else train.sets(name)
            if is_changed and name not in (*settings_read, "flower", "overrides"):
                unread.append(f"train.{name}")
        if self._changed.get("mu") and "mu" not in settings_read:
            unread.append("strategy.mu")
        return unread


def _with_changes(app_config: Mapping[str, Any], changed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the app's config with the changed settings, under both the usual names and the app's own."""
    under_app_names = {name: changed[setting_of(name)] for name in app_config if setting_of(name) in changed}
    return {**app_config, **_under_usual_names(changed), **under_app_names}


def _under_usual_names(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for setting, value in settings.items() for name in USUAL_NAMES[setting]}


class RunConfig(dict[str, Any]):
    """An app's run_config, which records the names that are read.

    An app that looks up a missing name in brackets would fail, so it gets the value in `fallbacks` if there is one.
    """

    def __init__(self, values: Mapping[str, Any], keys_read: set[str], fallbacks: Mapping[str, Any]) -> None:
        super().__init__(values)
        self._keys_read = keys_read
        self._fallbacks = fallbacks

    def __getitem__(self, name: str) -> Any:
        self._keys_read.add(name)
        return super().__getitem__(name)

    def __missing__(self, name: str) -> Any:
        return self._fallbacks[name]

    def get(self, name: str, default: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        self._keys_read.add(name)
        return super().get(name, default)

    def __iter__(self) -> Iterator[str]:  # so that dict(run_config) reads each value
        return super().__iter__()

    def items(self) -> Any:
        self._keys_read.update(super().keys())
        return super().items()

    def values(self) -> Any:
        self._keys_read.update(super().keys())
        return super().values()


class Config(ConfigRecord):
    """The settings in a message. Like `RunConfig`, it records the names that are read, and has fallbacks."""

    def __init__(self, values: Mapping[str, Any], keys_read: set[str], fallbacks: Mapping[str, Any]) -> None:
        super().__init__({**values})
        self.__dict__ |= {"_keys_read": keys_read, "_fallbacks": fallbacks}

    def __getitem__(self, item: str) -> Any:
        self.__dict__["_keys_read"].add(item)
        if item in self:
            return super().__getitem__(item)
        if item not in self.__dict__["_fallbacks"]:
            raise KeyError(f"{item}: neither the recipe nor the app's ServerApp sends it. Set the option config")
        return self.__dict__["_fallbacks"][item]

    def get(self, key: str, default: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        self.__dict__["_keys_read"].add(key)
        return self[key] if key in self else default  # this is `get`

    def items(self) -> ItemsView[str, Any]:
        self.__dict__["_keys_read"].update(self.keys())
        return super().items()

    def values(self) -> ValuesView[Any]:
        self.__dict__["_keys_read"].update(self.keys())
        return super().values()
