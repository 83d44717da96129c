"""Privacy accounting: computes one epsilon from all uses of noisy mechanisms.

Two accountants: "rdp" (Rényi, Mironov et al. 2019, arXiv:1908.10530) takes milliseconds and is used during a run;
"pld" (privacy loss distributions, Doroshenko et al. 2022, arXiv:2207.04380) is tighter, takes seconds, and is used
after the run. Both come from dp-accounting, which is imported for the first epsilon.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Literal

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why

Unit = Literal["client", "example"]
Accountant = Literal["rdp", "pld"]
Sampling = Literal["none", "poisson", "without_replacement"]
Relation = Literal["add_or_remove", "replace"]

PLD_STEP = 1e-4  # width of a privacy loss's bin; the epsilon is rounded up by less than this
PLD_MOST = 1e6  # above, RDP's bound is used: there is no protection anyway, and the bins would overflow
PLD_BINS = 1e5  # maximum number of bins below the epsilon; for a very large epsilon, bins are wider


@dataclass(frozen=True, kw_only=True, slots=True)
class PrivacyEvent:
    """`count` uses of the Gaussian mechanism on a sum of clipped contributions, one per unit of privacy.

    noise_multiplier: standard deviation of the noise, in units of the bound C of *one contribution's* L2 norm. This
    also applies to "replace", where the sum may change by 2 C; the accounting takes that into account.
    sampling: who was in the sum, which is kept secret: "none" all; "poisson" each with probability `rate`;
    "without_replacement" a uniform choice of `taken` out of `of`.
    relation: which data sets are neighbours: with one unit more or less, or with one unit replaced by another.
    """

    noise_multiplier: float
    sampling: Sampling = "none"
    rate: float = 1.0
    taken: int = 0
    of: int = 0
    relation: Relation = "add_or_remove"
    count: int = 1
    kind: Literal["gaussian"] = "gaussian"

    def __post_init__(self) -> None:
        if not (math.isfinite(self.noise_multiplier) and self.noise_multiplier >= 0):
            raise ValueError(f"noise_multiplier = {self.noise_multiplier}: a finite number of 0 or more is needed")
        if self.count < 1:
            raise ValueError(f"count = {self.count}: it must be at least 1")
        if not 0 < self.rate <= 1 or (self.sampling != "poisson" and self.rate != 1):
            raise ValueError(
                f"rate = {self.rate} with sampling {self.sampling!r}: a rate needs Poisson sampling, and must be "
                "above 0 and at most 1"
            )
        if self.sampling == "without_replacement":
            if not 1 <= self.taken <= self.of:
                raise ValueError(f"{self.taken} of {self.of} without replacement: at least 1, at most all")
            if self.relation != "replace":
                raise ValueError('a choice of fixed size is accounted for with relation = "replace" only')
        elif self.taken or self.of:
            raise ValueError('taken and of belong to sampling = "without_replacement"')

    def to_json(self) -> dict[str, Any]:
        """A JSON-serializable value for `from_json`, without fields that have their default."""
        plain = PrivacyEvent(noise_multiplier=self.noise_multiplier)
        values = {name: getattr(self, name) for name in self.__slots__}
        always = ("kind", "noise_multiplier", "count")
        return {name: v for name, v in values.items() if name in always or v != getattr(plain, name)}

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> PrivacyEvent:
        """Raises ValueError or TypeError for anything that `to_json` does not write."""
        if values.get("kind") != "gaussian":
            raise ValueError(f"an event of kind {values.get('kind')!r} is not known to this release")
        return cls(**values)


@dataclass(frozen=True, kw_only=True, slots=True)
class Epsilon:
    """An epsilon with everything needed to interpret it. `value` is infinite if no noise was added."""

    value: float
    delta: float
    unit: Unit
    accountant: Accountant
    assumptions: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """A JSON-serializable value; an infinite epsilon is null, because JSON has no infinity."""
        value = self.value if math.isfinite(self.value) else None
        return {
            "value": value,
            "delta": self.delta,
            "unit": self.unit,
            "accountant": self.accountant,
            "assumptions": list(self.assumptions),
        }

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Epsilon:
        value = math.inf if values["value"] is None else float(values["value"])
        read: dict[str, Any] = {"value": value, "assumptions": tuple(values["assumptions"])}
        return cls(**{**values, **read})


def epsilon(
    events: Iterable[PrivacyEvent],
    delta: float,
    accountant: Accountant = "rdp",
    *,
    unit: Unit,
    assumptions: Iterable[str] = (),
) -> Epsilon:
    """The epsilon of all events together, in any order; cached by ledger.

    unit: whose contribution each event's bound is for: a client's whole update, or one example's gradient.
    assumptions: what else the mechanism depends on; those of the accounting are added.
    Raises OperatorError for a ledger that the accountant does not support: PLD has no sampling without replacement, RDP
    no Poisson sampling with "replace", and neither supports two relations in one ledger.
    """
    if not 0 < delta < 1:
        raise OperatorError(f"delta = {delta}: a number between 0 and 1 is needed")
    ledger = _ledger(events)
    return Epsilon(
        value=_value(ledger, delta, accountant),
        delta=delta,
        unit=unit,
        accountant=accountant,
        assumptions=(*assumptions, *_assumptions(ledger, unit)),
    )


def rounds_within(
    event: PrivacyEvent, budget: float, delta: float, *, most: int, spent: Iterable[PrivacyEvent] = ()
) -> int:
    """How often `event` may happen after `spent`, at most `most` times, before RDP's epsilon exceeds `budget`."""
    before = tuple(spent)

    def fits(n: int) -> bool:
        more = (replace(event, count=n * event.count),) if n else ()
        return _value(_ledger((*before, *more)), delta, "rdp") <= budget

    low, high = 0, most  # epsilon grows with n
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if fits(middle) else (low, middle - 1)
    return low


def _ledger(events: Iterable[PrivacyEvent]) -> tuple[PrivacyEvent, ...]:
    """The events in a canonical order, equal ones merged.

    Composition does not depend on either, and caching works better.

    n uses without sampling are equivalent to one with 1 / sqrt(n) of the noise, also if their noise differs.
    """
    counts: Counter[PrivacyEvent] = Counter()
    for event in events:
        counts[replace(event, count=1)] += event.count
    relations: set[Relation] = {event.relation for event in counts}
    if len(relations) > 1:
        raise OperatorError(f"one ledger has one neighbouring relation, this one has {' and '.join(sorted(relations))}")
    plain = {e: n for e, n in counts.items() if e.sampling == "none" or (e.sampling == "poisson" and e.rate == 1)}
    rest = [replace(event, count=n) for event, n in counts.items() if event not in plain]
    if plain:
        silent = any(not e.noise_multiplier for e in plain)
        precision = math.fsum(n / e.noise_multiplier**2 for e, n in plain.items()) if not silent else math.inf
        rest.append(PrivacyEvent(noise_multiplier=1 / math.sqrt(precision), relation=relations.pop()))
    return tuple(sorted(rest, key=lambda e: repr(e)))


@lru_cache(maxsize=1024)
def _value(ledger: tuple[PrivacyEvent, ...], delta: float, accountant: Accountant) -> float:
    if not ledger:
        return 0.0
    if any(not event.noise_multiplier for event in ledger):
        return math.inf
    _check(ledger, accountant)
    with _quietly():
        found = _rdp(ledger, delta) if accountant == "rdp" else _pld(ledger, delta)
    return max(0.0, found)


def _check(ledger: tuple[PrivacyEvent, ...], accountant: Accountant) -> None:
    for event in ledger:
        if accountant == "pld" and event.sampling == "without_replacement":
            raise OperatorError('sampling without replacement has no PLD accounting: use accountant = "rdp"')
        if accountant == "rdp" and event.sampling == "poisson" and event.relation == "replace":
            raise OperatorError('Poisson sampling under "replace" has no RDP accounting: use accountant = "pld"')


def _rdp(ledger: tuple[PrivacyEvent, ...], delta: float) -> float:
    from dp_accounting import rdp

    # dp-accounting's RDP expects the noise relative to the sum's own sensitivity: 2 C if one unit is replaced.
    accountant = rdp.RdpAccountant(neighboring_relation=_relation(ledger))
    for event in ledger:
        accountant.compose(_dp_event(replace(event, noise_multiplier=_relative(event))))
    return accountant.get_epsilon(delta)


def _pld(ledger: tuple[PrivacyEvent, ...], delta: float) -> float:
    from dp_accounting import pld

    # Its PLD, unlike its RDP, expects the noise relative to C, and doubles the sensitivity itself.
    rough = _rdp(tuple(replace(e, relation="add_or_remove", noise_multiplier=_relative(e)) for e in ledger), delta)
    if rough > PLD_MOST:
        return rough
    step = max(PLD_STEP, rough / PLD_BINS)
    accountant = pld.PLDAccountant(_relation(ledger), value_discretization_interval=step)
    for event in ledger:
        accountant.compose(_dp_event(event))
    return accountant.get_epsilon(delta)


def _relative(event: PrivacyEvent) -> float:
    """The noise relative to the sum's sensitivity."""
    return event.noise_multiplier / (2 if event.relation == "replace" else 1)


def _relation(ledger: tuple[PrivacyEvent, ...]) -> Any:
    from dp_accounting import NeighboringRelation

    replaced = ledger[0].relation == "replace"
    return NeighboringRelation.REPLACE_ONE if replaced else NeighboringRelation.ADD_OR_REMOVE_ONE


def _dp_event(event: PrivacyEvent) -> Any:
    import dp_accounting as dp

    noisy: Any = dp.GaussianDpEvent(event.noise_multiplier)
    if event.sampling == "poisson":
        noisy = dp.PoissonSampledDpEvent(event.rate, noisy)
    elif event.sampling == "without_replacement":
        noisy = dp.SampledWithoutReplacementDpEvent(event.of, event.taken, noisy)
    return dp.SelfComposedDpEvent(noisy, event.count) if event.count > 1 else noisy


@contextmanager
def _quietly() -> Generator[None]:
    """Suppress a warning for each Rényi order that dp-accounting skips; the others determine the epsilon."""
    from absl import logging

    before = logging.get_verbosity()
    logging.set_verbosity(logging.ERROR)
    try:
        yield
    finally:
        logging.set_verbosity(before)


def _assumptions(ledger: tuple[PrivacyEvent, ...], unit: Unit) -> tuple[str, ...]:
    if not ledger:
        return ()
    what = Why.ONE_CLIENT() if unit == "client" else Why.ONE_EXAMPLE()
    neighbours = Why.REPLACE(what=what) if ledger[0].relation == "replace" else Why.ADD_OR_REMOVE(what=what)
    return (neighbours, Why.SECRET_SAMPLE()) if any(event.sampling != "none" for event in ledger) else (neighbours,)
