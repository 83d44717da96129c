"""Translates a recipe's settings to the names in Flower apps, and records which of them an app reads. Imports flwr."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any

from flwr.app import ConfigRecord
from pydantic import ValidationError

from murmur.protocol.recipe_sections import Train

NAMES = {
    "lr": ("lr", "learning-rate"),
    "epochs": ("local-epochs", "epochs", "max-epochs", "num-epochs"),
    "batch_size": ("batch-size",),
}
"""What apps call these settings of [train]. The first names, and learning-rate, are given to every app."""
MU = "proximal-mu"
GIVEN = ("lr", "learning-rate", "local-epochs", "batch-size")
ROUNDS = "num-server-rounds"


def setting_of(name: str) -> str:
    """The setting in [train] for this name in an app; empty if there is none."""
    plain = name.lower().replace("_", "-")
    return next((setting for setting, names in NAMES.items() if plain in names), "")


def for_app(train: Train, mu: float, own: Mapping[str, Any]) -> dict[str, Any]:
    """The app's own values, replaced by the recipe's where both have the same setting."""
    given = {name: getattr(train, setting_of(name)) for name in GIVEN}
    replaced = {name: getattr(train, setting) for name in own if (setting := setting_of(name))}
    return {**own, **given, **replaced, MU: mu}


def of_app(*found: Mapping[str, Any]) -> dict[str, Any]:
    """Settings for [train] from an app's own values; the first mapping with a setting wins."""
    brought: dict[str, Any] = {}
    for name, value in (pair for values in found for pair in values.items()):
        setting = setting_of(name)
        if not setting or setting in brought or isinstance(value, bool | str):
            continue
        try:
            brought[setting] = getattr(Train.model_validate({setting: value}), setting)
        except ValidationError:
            continue  # for example 0 epochs, which has another meaning there
    return brought


def never_read(train: Train, mu: float, brought: Mapping[str, Any], seen: set[str]) -> list[str]:
    """Changed settings that the app has not read."""
    read = {setting_of(name) for name in seen}
    changed = (name for name, field in Train.model_fields.items() if getattr(train, name) != field.default)
    plain = Train()
    unread = [
        f"train.{name}"
        for name in changed
        if name not in read and getattr(train, name) not in (brought.get(name), getattr(plain, name))
    ]
    return unread + (["strategy.mu"] if mu and MU not in seen else [])


class RunConfig(dict[str, Any]):
    """An app's run_config, which records the names that are read."""

    def __init__(self, values: Mapping[str, Any], seen: set[str]) -> None:
        super().__init__(values)
        self._seen = seen

    def __getitem__(self, name: str) -> Any:
        self._seen.add(name)
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        self._seen.add(name)
        return super().get(name, default)

    def __iter__(self) -> Iterator[str]:  # so that dict(run_config) reads each value
        return super().__iter__()

    def items(self) -> Any:
        self._seen.update(super().keys())
        return super().items()

    def values(self) -> Any:
        self._seen.update(super().keys())
        return super().values()


class Config(ConfigRecord):
    """The settings in a message. It records the names that are read, and asks for missing ones."""

    def __init__(self, values: Mapping[str, Any], seen: set[str], more: Callable[[], Mapping[str, Any]]) -> None:
        """more: returns the settings that the app's ServerApp sends; called when an app reads an unknown name."""
        super().__init__({**values})
        self.__dict__ |= {"_seen": seen, "_more": more}

    def __getitem__(self, item: str) -> Any:
        self.__dict__["_seen"].add(item)
        if super().__contains__(item):
            return super().__getitem__(item)
        more = self.__dict__["_more"]()
        if item not in more:
            raise KeyError(f"{item}: neither the recipe nor the app's ServerApp sends it. Set the option config")
        self[item] = more[item]
        return more[item]

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or key in self.__dict__["_more"]()

    def items(self) -> ItemsView[str, Any]:
        self._read_all()
        return super().items()

    def values(self) -> ValuesView[Any]:
        self._read_all()
        return super().values()

    def _read_all(self) -> None:
        for name, value in self.__dict__["_more"]().items():
            if not super().__contains__(name):
                self[name] = value
        self.__dict__["_seen"].update(super().keys())
