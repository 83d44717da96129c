"""Stores a Flower app's Context state between rounds as a safetensors file, without pickle.

"0"           JSON: the records in order, [name, kind, rows]
"1", "2", …   the bytes of their arrays, in Flower's format
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from murmur.protocol.encoding import b64, unb64
from murmur.protocol.tensors import Layout, TensorSpec, map_file, read_layout, write_file

if TYPE_CHECKING:
    from flwr.app import RecordDict


def write_state(path: Path, state: RecordDict) -> None:
    """Write the records atomically.

    In the JSON index, a row of an ArrayRecord is [key, number of its blob, dtype, shape, stype], and a row of any other
    record is [key, value].
    """
    from flwr.app import ArrayRecord, MetricRecord

    index = list[Any]()
    blobs = [b""]  # blob 0 is reserved for the index
    for name, record in state.items():
        if isinstance(record, ArrayRecord):
            kind = "arrays"
            rows = list[Any]()
            for key, array in record.items():
                rows.append([key, len(blobs), array.dtype, [*array.shape], array.stype])
                blobs.append(array.data)
        else:
            kind = "metrics" if isinstance(record, MetricRecord) else "config"
            rows = [[key, _to_json(value)] for key, value in record.items()]
        index.append([name, kind, rows])
    blobs[0] = json.dumps(index).encode()

    tensors = {str(number): np.frombuffer(blob, np.uint8) for number, blob in enumerate(blobs)}
    layout = Layout(tuple(TensorSpec(name, "U8", tensor.shape) for name, tensor in tensors.items()))
    write_file(path, tensors, layout)


def read_state(path: Path) -> RecordDict:
    """Return records equal to those that `write_state` has written. Blob "0" is the JSON index of all others."""
    from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

    blobs = map_file(path, read_layout(path))
    index = json.loads(blobs["0"].tobytes())

    state = RecordDict()
    for name, kind, rows in index:
        if kind == "arrays":
            record = ArrayRecord()
            for key, number, dtype, shape, stype in rows:
                record[key] = Array(dtype, tuple(shape), stype, blobs[str(number)].tobytes())
            state[name] = record
        else:
            values: dict[str, Any] = {key: _from_json(value) for key, value in rows}
            state[name] = MetricRecord(values) if kind == "metrics" else ConfigRecord(values)
    return state


def _to_json(value: Any) -> Any:
    """Return a record's value in a form that JSON can hold. Bytes become {"bytes": base64}."""
    if isinstance(value, list):
        return [_to_json(element) for element in value]
    return {"bytes": b64(value)} if isinstance(value, bytes) else value


def _from_json(value: Any) -> Any:
    """Reverse `_to_json`."""
    if isinstance(value, list):
        return [_from_json(element) for element in value]
    return unb64(value["bytes"]) if isinstance(value, dict) else value
