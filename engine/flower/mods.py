"""The mods of a Flower app: functions around its own, which may clip its reply or add noise to it."""

import copy
import inspect
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from flwr.app import Context, Message


def split_mods(function: Any) -> tuple[Any, list[Any]]:
    """Return the app's own function inside a registered one, and its mods from the outside in.

    Flower keeps each mod in a closure, together with the function inside it.
    """
    mods: list[Any] = []
    while inspect.isfunction(function) and "_mod" in function.__code__.co_freevars:
        variables = inspect.getclosurevars(function).nonlocals
        mods.append(variables["_mod"])
        function = variables["_ffn"]
    return function, mods


def has_local_dp_mod(app: Any) -> bool:
    """Return whether a ClientApp, or one of its functions, has either of Flower's two classes `LocalDpMod`."""
    mods = [*app._mods]
    for function in app._registered_funcs.values():
        _, own_mods = split_mods(function)
        mods += own_mods
    return any(kind.__name__ == "LocalDpMod" for mod in mods for kind in type(mod).__mro__)


def with_ordered_replies(app: Any) -> Any:
    """Return a copy of a ClientApp whose mods get a reply's arrays in the order of the message's.

    Murmur sorts arrays by name, and an app replies in the order of its model. The mods for privacy compare the two.
    """
    from flwr.client.mod import make_ffn

    ordered_app = copy.copy(app)
    ordered_app._registered_funcs = {}
    for name, registered in app._registered_funcs.items():
        function, mods = split_mods(registered)
        ordered_app._registered_funcs[name] = make_ffn(function, [*mods, _order_reply]) if mods else registered
    return ordered_app


def _order_reply(message: Message, context: Context, call_next: Any) -> Message:
    from flwr.app import ArrayRecord, Message

    names = [name for record in message.content.array_records.values() for name in record]
    reply = call_next(message, context)
    if isinstance(reply, Message) and reply.has_content():
        for key, record in [*reply.content.array_records.items()]:
            if set(record) == set(names):
                reply.content[key] = ArrayRecord({name: record[name] for name in names})
    return reply
