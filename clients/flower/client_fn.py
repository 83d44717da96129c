"""Lets apps with a `client_fn`, Flower's older kind, answer today's messages. Imports flwr.

Their clients get and return a list of arrays: "0", "1", … in an ArrayRecord.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from murmur.protocol.errors import OperatorError

from .reply import WEIGHT

Answer = Callable[[Message, Context], Message]
MASKS = ("secagg_mod", "secaggplus_mod")  # Flower's own secure aggregation, which needs Flower's server


def is_earlier(app: ClientApp) -> bool:
    """Whether the app was made with a client_fn."""
    return getattr(app, "_call", None) is not None


def adapted(app: ClientApp) -> Answer:
    """Adapts an app with a client_fn to "train" and "evaluate" messages."""
    call = _without_masks(app)

    def answer(message: Message, context: Context) -> Message:
        kind = message.metadata.message_type
        asked, answered = ("fitins", "fitres") if kind == "train" else ("evaluateins", "evaluateres")
        given = message.content
        content = {f"{asked}.parameters": given["arrays"], f"{asked}.config": given["config"]}
        made: Any = Message
        reply = call(made(RecordDict(content), metadata=message.metadata), context)
        if reply.has_error():
            return reply
        found: Any = reply.content
        status = found.config_records[f"{answered}.status"]
        examples: Any = found.metric_records[f"{answered}.num_examples"]["num_examples"]
        metrics: dict[str, Any] = _numbers(found.config_records[f"{answered}.metrics"])
        if status["code"] and kind == "train":
            raise OperatorError(f"the app's client did not train: {status['message']}")
        if kind == "evaluate":
            metrics = {"loss": float(found.metric_records[f"{answered}.loss"]["loss"]), **metrics}
            content = {"metrics": MetricRecord({**metrics, WEIGHT: 0 if status["code"] else examples})}
        else:
            arrays = found.array_records[f"{answered}.parameters"]
            content = {"arrays": as_list(arrays), "metrics": MetricRecord({**metrics, WEIGHT: examples})}
        return Message(RecordDict({**content}), reply_to=message)

    return answer


def first_arrays(app: ClientApp, context: Context, metadata: Any) -> ArrayRecord:
    """The client's initial arrays, for apps whose server asks a client for them."""
    made: Any = Message
    reply = app(made(RecordDict({"getparametersins.config": ConfigRecord()}), metadata=metadata), context)
    return as_list(reply.content.array_records["getparametersres.parameters"])


def as_list(arrays: ArrayRecord) -> ArrayRecord:
    """The arrays with their dtypes and shapes, which records of the older kind lack."""
    return ArrayRecord([array.numpy() for name, array in arrays.items() if name != "_empty"])


def _numbers(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Flower allows these clients a bool, but not a MetricRecord: it counts as 0 or 1."""
    return {name: float(value) for name, value in metrics.items() if isinstance(value, int | float)}


def _without_masks(app: ClientApp) -> Answer:
    """The app's function without Flower's secure aggregation: Murmur masks the update itself."""
    from flwr.client.mod import make_ffn

    private: Any = app
    call = private._call
    mods = [*private._mods]
    kept = [mod for mod in mods if getattr(mod, "__name__", "") not in MASKS]
    if len(kept) == len(mods):
        return call
    for _ in mods:  # each `call` is a closure over the next one
        cells = zip(call.__code__.co_freevars, call.__closure__, strict=True)
        call = next(cell.cell_contents for name, cell in cells if name == "_ffn")
    return make_ffn(call, kept)
