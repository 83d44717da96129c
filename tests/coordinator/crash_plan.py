"""A schedule with one crash at a chosen point, and deterministic training."""

import hashlib
from dataclasses import dataclass

from murmur.protocol.messages import Assignment

from .schedules import Chaos

TURNS = 400


@dataclass
class Plan(Chaos):
    """Crashes at one failpoint, counted from 1; 0: never."""

    at: int = 0
    hits: int = 0

    def failpoint(self, name: str) -> None:
        self.hits += 1
        if self.hits == self.at:
            self.die(name)

    def train(self, assignment: Assignment, client: str) -> tuple[float, float]:
        drawn = hashlib.sha256(f"{assignment.round} {client}".encode()).digest()
        return drawn[0] / 128 - 1, float(1 + drawn[1] % 9)
