"""Notices when a script first uses a data set."""

from collections.abc import Callable
from typing import Any


def before_first_use(dataset: Any, prepare: Callable[[], None]) -> Callable[[], None]:
    """Call `prepare` once, before anything reads or changes the data set. Return a function that counts as a use."""
    original_class = type(dataset)

    def use() -> None:
        if type(dataset) is watched_class:
            object.__setattr__(dataset, "__class__", original_class)
            prepare()

    def after_use(function: Callable[..., Any]) -> Callable[..., Any]:
        def method(*arguments: Any) -> Any:
            use()
            return function(*arguments)

        return method

    def read(_: Any, name: str) -> Any:
        return original_class if name == "__class__" else after_use(getattr)(dataset, name)  # `isinstance` is no use

    members = {
        "__slots__": (),
        "__getattribute__": read,
        "__setattr__": after_use(setattr),
        "__len__": after_use(len),
        "__getitem__": after_use(lambda _, index: dataset[index]),
    }
    watched_class = type(original_class.__name__, (original_class,), members)
    dataset.__class__ = watched_class
    return use
