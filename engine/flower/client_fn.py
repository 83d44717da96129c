"""Lets legacy apps, those with a `client_fn`, answer the messages of Flower's current API. Imports flwr.

Their clients get and return a list of arrays: "0", "1", … in an ArrayRecord.
"""

from collections.abc import Callable, Mapping
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_messages import WEIGHT_KEY

from .mods import split_mods

Handler = Callable[[Message, Context], Message]
SECURE_AGGREGATION_MODS = ("secagg_mod", "secaggplus_mod")  # Flower's own, which need Flower's server


def is_legacy_app(app: ClientApp) -> bool:
    """Return whether the app was made with a client_fn."""
    return getattr(app, "_call", None) is not None


def adapt_legacy_app(app: ClientApp) -> Handler:
    """Return a function that answers "train" and "evaluate" messages by calling an app with a client_fn.

    Such an app expects its records under the names of the legacy instructions: "fitins" or "evaluateins".
    """
    legacy_handler = _without_secure_aggregation(app)

    def handle(message: Message, context: Context) -> Message:
        kind = message.metadata.message_type
        prefix = "fitins" if kind == "train" else "evaluateins"
        records = {f"{prefix}.parameters": message.content["arrays"], f"{prefix}.config": message.content["config"]}
        make_message: Any = Message  # its public signatures lack `metadata`
        reply = legacy_handler(make_message(RecordDict(records), metadata=message.metadata), context)
        if reply.has_error():
            return reply
        return Message(_convert_result(reply.content, kind), reply_to=message)

    return handle


def first_arrays(app: ClientApp, context: Context, metadata: Any) -> ArrayRecord:
    """Return the client's initial arrays, for apps whose server asks a client for them."""
    make_message: Any = Message
    request = make_message(RecordDict({"getparametersins.config": ConfigRecord()}), metadata=metadata)
    reply = app(request, context)
    return as_list(reply.content.array_records["getparametersres.parameters"])


def as_list(arrays: ArrayRecord) -> ArrayRecord:
    """Return the arrays as "0", "1", … with their dtypes and shapes, which legacy records lack."""
    return ArrayRecord([array.numpy() for name, array in arrays.items() if name != "_empty"])


def _convert_result(legacy: Any, kind: str) -> RecordDict:
    """Convert the records of a legacy reply ("fitres" or "evaluateres") to "metrics" and, after training, "arrays".

    A status code other than 0 means that the client did not do the work. An evaluation then counts with no examples,
    and training raises OperatorError.
    """
    prefix = "fitres" if kind == "train" else "evaluateres"
    status = legacy.config_records[f"{prefix}.status"]
    examples: Any = legacy.metric_records[f"{prefix}.num_examples"]["num_examples"]
    metrics: dict[str, Any] = _numeric_metrics(legacy.config_records[f"{prefix}.metrics"])
    if status["code"] and kind == "train":
        raise OperatorError(f"the app's client did not train: {status['message']}")

    if kind == "evaluate":
        loss = float(legacy.metric_records[f"{prefix}.loss"]["loss"])
        weight = 0 if status["code"] else examples
        return RecordDict({"metrics": MetricRecord({"loss": loss, **metrics, WEIGHT_KEY: weight})})

    arrays = legacy.array_records[f"{prefix}.parameters"]
    return RecordDict({"arrays": as_list(arrays), "metrics": MetricRecord({**metrics, WEIGHT_KEY: examples})})


def _numeric_metrics(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numeric metrics as floats. A bool, which a MetricRecord does not allow, becomes 0 or 1."""
    return {name: float(value) for name, value in metrics.items() if isinstance(value, int | float)}


def _without_secure_aggregation(app: ClientApp) -> Handler:
    """Return the app's handler without Flower's mods for secure aggregation, because Murmur masks the update itself."""
    from flwr.client.mod import make_ffn

    internals: Any = app
    handler, mods = split_mods(internals._call)
    other_mods = [mod for mod in mods if getattr(mod, "__name__", "") not in SECURE_AGGREGATION_MODS]
    return make_ffn(handler, other_mods)
