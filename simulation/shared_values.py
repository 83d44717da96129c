"""Computes the values of `murmur.shared` for simulated clients, with the sums and the rules of real sites."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from murmur.engine.shared.name_table import Integers
from murmur.engine.shared.summands import Sharer, Summand, read_headers, read_result
from murmur.engine.shared.tasks import sharer_of
from murmur.engine.task.task import Task
from murmur.protocol.errors import OperatorError
from murmur.protocol.shared_values import NOT_IN_BUDGET, describe_values, refuse_sample, without_sums
from murmur.protocol.studies import MIN_PEOPLE

log = logging.getLogger(__name__)


@dataclass
class SharedValues:
    """The values of a federation. They are computed when its first task needs them.

    Attributes:
        given: Those of the first model, if the user has named one that has any.
        is_private: Whether the run has differential privacy, so that the first client's data serves as the sample.
        is_sample_public: Whether the user has allowed that.
        tasks: The tasks that have taken part. A script among them waits at its loop.
        notes: What the user should know about the values.
    """

    given: str = ""
    is_private: bool = False
    is_sample_public: bool = False
    tasks: dict[str, Task] = field(default_factory=dict[str, Task])
    notes: list[str] = field(default_factory=list[str])
    _values: str | None = None

    def task(self, client: str, create: Callable[[str], Task], clients: Sequence[str]) -> Task:
        """Create a client's task, and give it the values from the data of these clients, if it needs any."""
        task = self.tasks[client] if client in self.tasks else create(client)
        if sharer := sharer_of(task, client):
            self.tasks[client] = task
            if self._values is None:
                self._values = self.given or self._compute(create, clients)
            sharer.use_values(self._values)
        return task

    def _compute(self, create: Callable[[str], Task], clients: Sequence[str]) -> str:
        first = self._sharer(clients[0], create)
        first.use_values(None)  # an earlier simulation may have had the same task
        values = first.shared_values()
        if self.is_private and not self.is_sample_public:
            refuse_sample(values)
        if len(clients) > 1 and not self.is_private and without_sums(values) != values:
            values = pool({client: self._sharer(client, create) for client in clients}, without_sums(values))

        self.notes, warnings = describe_values(
            values, f"the data of {clients[0]}", NOT_IN_BUDGET if self.is_private else ""
        )
        for warning in warnings:
            log.warning(warning)
        return values

    def _sharer(self, client: str, create: Callable[[str], Task]) -> Sharer:
        if client not in self.tasks:
            self.tasks[client] = create(client)
        sharer = sharer_of(self.tasks[client], client)
        if sharer is None:
            raise OperatorError(f"the code of {client} doesn't call murmur.shared: give all clients the same code")
        return sharer


def pool(sharers: Mapping[str, Sharer], given: str = "") -> str:
    """Add the clients' summands until they have their values, and return these."""
    totals: list[Integers] = []
    while True:
        summands = [_next_summand(client, sharer, given, totals) for client, sharer in sharers.items()]
        next_sum = read_headers(np.sum([summand.header() for summand in summands], 0))
        totals.append(np.sum([summand.numbers for summand in summands], 0))
        if next_sum.is_result:
            return read_result(totals[-1], next_sum.sites)


def _next_summand(client: str, sharer: Sharer, given: str, totals: Sequence[Integers]) -> Summand:
    try:
        return sharer.next_summand(given, totals, MIN_PEOPLE)
    except Exception as error:
        error.add_note(f"at {client}, while the shared values were computed")
        raise
