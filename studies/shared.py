"""The rounds of `murmur.shared`. Sites compute the values from sums, so the coordinator only adds.

Each sum takes two rounds: in the first, the sites agree on what they will add. A version has these tensors of bytes:

    given    the values that sums can't give
    earlier  with `by_column`, the task's earlier values
    totals   the sums so far, each after its length, as int64
    slots    one for each number of the next sum, and one more; none if the sites agree on it first
    values   the result, which only the last version has
"""

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.engine.shared.name_table import Integers
from murmur.engine.shared.summands import HEADER_SIZE, NextSum, read_headers, read_result
from murmur.engine.shared.sums import BITS
from murmur.protocol.errors import OperatorError


class Shared(Algorithm):
    """The algorithm that adds what the sites' calls of `murmur.shared` ask for.

    Attributes:
        by_column: Whether the sites differ from earlier ones, and so only sum new columns. Older sites need None.
    """

    by_column: bool | None = None
    weighting = "sum"

    def ask(self, server: Server) -> Ask | None:
        for name in ("totals", "slots"):
            server.model.setdefault(name, _as_tensor(b""))
        return None if "values" in server.model else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        if slots := len(model["slots"]):
            return {"sums": Sent((slots,), 2.0**BITS)}
        return {"header": Sent((HEADER_SIZE,), 2.0**BITS)}

    def work(self, site: Site) -> Tensors:
        given = _as_bytes(site.before["given"]).decode()
        next_summand = site.state.pop("next_summand")  # from the engine, with the site's smallest group
        summand = next_summand(given, _split(_as_bytes(site.before["totals"])))
        site.state["contents"] = "a hash and the size of its next sum"
        if len(site.before["slots"]):
            site.state["contents"] = summand.contents
            return Tensors(sums=torch.from_numpy(np.append(summand.numbers, 1)))  # the 1 counts the sites
        return Tensors(header=torch.from_numpy(summand.header()))

    def step(self, server: Server, mean: Tensors) -> None:
        (summed,) = mean.values()
        total = summed.round().long().numpy()
        sites = int(total[0] if "header" in mean else total[-1])
        if server.state.setdefault("sites", sites) != sites:
            raise OperatorError("a site has left or joined while the shared values were computed: start again")

        if "header" in mean:
            next_sum = read_headers(total)
            server.state["next"] = [*next_sum]
            server.model["slots"] = _as_tensor(bytes(next_sum.size + 1))
            return

        numbers = total[:-1]
        server.model["slots"] = _as_tensor(b"")
        if NextSum(*server.state["next"]).is_result:
            server.model["values"] = _as_tensor(read_result(numbers, sites).encode())
            server.model["totals"] = _as_tensor(b"")
        else:
            entry = np.append(len(numbers), numbers).astype("<i8")
            server.model["totals"] = torch.cat([server.model["totals"], _as_tensor(entry.tobytes())])


def _split(packed: bytes) -> list[Integers]:
    totals: list[Integers] = []
    rest = np.frombuffer(packed, "<i8")
    while len(rest):
        total, rest = np.split(rest[1:], [rest[0]])
        totals.append(total)
    return totals


def _as_tensor(content: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(content, np.uint8).copy())


def _as_bytes(tensor: Tensor) -> bytes:
    return tensor.numpy().tobytes()
