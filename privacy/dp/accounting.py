"""Privacy accounting: one epsilon for all uses of noisy mechanisms, which are listed in a *ledger* of events.

Two accountants: "rdp" (Rényi, Mironov et al. 2019, arXiv:1908.10530) takes milliseconds and is used during a run;
"pld" (privacy loss distributions, Doroshenko et al. 2022, arXiv:2207.04380) is tighter, takes seconds, and is used
after the run. Both come from dp-accounting, which is imported for the first epsilon.
"""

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
PLD_MAX_EPSILON = 1e6  # above, RDP's bound is used: there is no protection anyway, and the bins would overflow
PLD_BINS = 1e5  # maximum number of bins below the epsilon; for a very large epsilon, bins are wider


@dataclass(frozen=True, kw_only=True, slots=True)
class PrivacyEvent:
    """One or more uses of the Gaussian mechanism on a sum of clipped contributions, one per unit of privacy.

    Attributes:
        noise_multiplier: The standard deviation of the noise, in units of the bound C of *one contribution's* L2 norm.
            This also applies to "replace", where the sum may change by 2 C; the accounting takes that into account.
        sampling: Who was in the sum, which is kept secret. With "none", all units; with "poisson", each with the
            probability `rate`; with "without_replacement", a uniform choice of `taken` out of `of`.
        relation: Which data sets are neighbours: with one unit more or less, or with one unit replaced by another.
        count: The number of uses.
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
        """Raise ValueError for numbers out of range, and for fields that do not belong to the kind of sampling."""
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
        """Return a JSON-serializable value for `from_json`. Optional fields are omitted at their defaults."""
        defaults = PrivacyEvent(noise_multiplier=self.noise_multiplier)
        values = {name: getattr(self, name) for name in self.__slots__}
        required = ("kind", "noise_multiplier", "count")
        return {name: value for name, value in values.items() if name in required or value != getattr(defaults, name)}

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> PrivacyEvent:
        """Read an event; raise ValueError or TypeError for anything that `to_json` does not write."""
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
        """Return a JSON-serializable value. An infinite epsilon becomes null, because JSON has no infinity."""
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
        converted: dict[str, Any] = {"value": value, "assumptions": tuple(values["assumptions"])}
        return cls(**{**values, **converted})


def epsilon(
    events: Iterable[PrivacyEvent],
    delta: float,
    accountant: Accountant = "rdp",
    *,
    unit: Unit,
    assumptions: Iterable[str] = (),
) -> Epsilon:
    """Return the epsilon of all events together. The computation is cached by ledger.

    Args:
        events: The uses of noisy mechanisms, in any order.
        delta: The delta at which epsilon is computed.
        accountant: "rdp" is fast, "pld" is tighter.
        unit: Whose contribution each event's bound is for: a client's whole update, or one example's gradient.
        assumptions: What else the mechanism depends on. The assumptions of the accounting are appended.

    Raises:
        OperatorError: Delta is not between 0 and 1, or the accountant does not support the ledger. PLD has no sampling
            without replacement, RDP no Poisson sampling with "replace", and neither supports two relations.
    """
    if not 0 < delta < 1:
        raise OperatorError(f"delta = {delta}: a number between 0 and 1 is needed")
    ledger = _canonical_ledger(events)
    return Epsilon(
        value=_compute_epsilon(ledger, delta, accountant),
        delta=delta,
        unit=unit,
        accountant=accountant,
        assumptions=(*assumptions, *_assumptions(ledger, unit)),
    )


def rounds_within(
    event: PrivacyEvent, budget: float, delta: float, *, most: int, spent: Iterable[PrivacyEvent] = ()
) -> int:
    """Return how often `event` may happen after the events `spent` until RDP's epsilon would exceed `budget`.

    The result is between 0 and `most`.
    """
    spent_events = tuple(spent)

    def fits(n: int) -> bool:
        planned = (replace(event, count=n * event.count),) if n else ()
        return _compute_epsilon(_canonical_ledger((*spent_events, *planned)), delta, "rdp") <= budget

    # Bisection, since epsilon grows with n.
    low = 0
    high = most
    while low < high:
        middle = (low + high + 1) // 2
        if fits(middle):
            low = middle
        else:
            high = middle - 1
    return low


def _canonical_ledger(events: Iterable[PrivacyEvent]) -> tuple[PrivacyEvent, ...]:
    """Return the events in a canonical order, with equal ones merged; raise OperatorError for mixed relations.

    Order and merging don't change the epsilon, but equivalent ledgers then share one entry of the cache.

    All events without sampling become a single one, even if their noise differs: Gaussian mechanisms compose by adding
    their precisions 1 / z^2. So n equal uses are equivalent to one with 1 / sqrt(n) of the noise.
    Source: Dong, Roth and Su 2019, "Gaussian Differential Privacy".
    """
    counts: Counter[PrivacyEvent] = Counter()
    for event in events:
        counts[replace(event, count=1)] += event.count
    relations: set[Relation] = {event.relation for event in counts}
    if len(relations) > 1:
        raise OperatorError(f"one ledger has one neighbouring relation, this one has {' and '.join(sorted(relations))}")

    merged = [replace(event, count=count) for event, count in counts.items() if _is_sampled(event)]
    unsampled = {event: count for event, count in counts.items() if not _is_sampled(event)}
    if unsampled:
        if any(not event.noise_multiplier for event in unsampled):
            precision = math.inf
        else:
            precision = math.fsum(count / event.noise_multiplier**2 for event, count in unsampled.items())
        merged.append(PrivacyEvent(noise_multiplier=1 / math.sqrt(precision), relation=relations.pop()))
    return tuple(sorted(merged, key=repr))


def _is_sampled(event: PrivacyEvent) -> bool:
    includes_everyone = event.sampling == "none" or (event.sampling == "poisson" and event.rate == 1)
    return not includes_everyone


@lru_cache(maxsize=1024)
def _compute_epsilon(ledger: tuple[PrivacyEvent, ...], delta: float, accountant: Accountant) -> float:
    if not ledger:
        return 0.0
    if any(not event.noise_multiplier for event in ledger):
        return math.inf
    _check_supported(ledger, accountant)
    with _suppress_warnings():
        epsilon_value = _rdp_epsilon(ledger, delta) if accountant == "rdp" else _pld_epsilon(ledger, delta)
    return max(0.0, epsilon_value)


def _check_supported(ledger: tuple[PrivacyEvent, ...], accountant: Accountant) -> None:
    for event in ledger:
        if accountant == "pld" and event.sampling == "without_replacement":
            raise OperatorError('sampling without replacement has no PLD accounting: use accountant = "rdp"')
        if accountant == "rdp" and event.sampling == "poisson" and event.relation == "replace":
            raise OperatorError('Poisson sampling under "replace" has no RDP accounting: use accountant = "pld"')


def _rdp_epsilon(ledger: tuple[PrivacyEvent, ...], delta: float) -> float:
    from dp_accounting import rdp

    # dp-accounting's RDP expects the noise relative to the sum's own sensitivity: 2 C if one unit is replaced.
    accountant = rdp.RdpAccountant(neighboring_relation=_relation(ledger))
    for event in ledger:
        accountant.compose(_dp_event(replace(event, noise_multiplier=_relative_noise(event))))
    return accountant.get_epsilon(delta)


def _pld_epsilon(ledger: tuple[PrivacyEvent, ...], delta: float) -> float:
    """Return a ledger's epsilon from privacy loss distributions, or from RDP if it is too large for their bins."""
    from dp_accounting import pld

    # A quick RDP estimate determines the width of the bins.
    rdp_ledger = tuple(
        replace(event, relation="add_or_remove", noise_multiplier=_relative_noise(event)) for event in ledger
    )
    rough_epsilon = _rdp_epsilon(rdp_ledger, delta)
    if rough_epsilon > PLD_MAX_EPSILON:
        return rough_epsilon
    step = max(PLD_STEP, rough_epsilon / PLD_BINS)

    # dp-accounting's PLD, unlike its RDP, expects the noise relative to C, and doubles the sensitivity itself.
    accountant = pld.PLDAccountant(_relation(ledger), value_discretization_interval=step)
    for event in ledger:
        accountant.compose(_dp_event(event))
    return accountant.get_epsilon(delta)


def _relative_noise(event: PrivacyEvent) -> float:
    """Return the noise multiplier relative to the sum's sensitivity, which is 2 C if a unit is replaced."""
    return event.noise_multiplier / (2 if event.relation == "replace" else 1)


def _relation(ledger: tuple[PrivacyEvent, ...]) -> Any:
    from dp_accounting import NeighboringRelation

    replaced = ledger[0].relation == "replace"
    return NeighboringRelation.REPLACE_ONE if replaced else NeighboringRelation.ADD_OR_REMOVE_ONE


def _dp_event(event: PrivacyEvent) -> Any:
    """Translate an event to dp-accounting's classes."""
    import dp_accounting as dp

    noisy: Any = dp.GaussianDpEvent(event.noise_multiplier)
    if event.sampling == "poisson":
        noisy = dp.PoissonSampledDpEvent(event.rate, noisy)
    elif event.sampling == "without_replacement":
        noisy = dp.SampledWithoutReplacementDpEvent(event.of, event.taken, noisy)
    return dp.SelfComposedDpEvent(noisy, event.count) if event.count > 1 else noisy


@contextmanager
def _suppress_warnings() -> Generator[None]:
    """Suppress a warning for each Rényi order that dp-accounting skips; the others determine the epsilon."""
    from absl import logging

    verbosity = logging.get_verbosity()
    logging.set_verbosity(logging.ERROR)
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)


def _assumptions(ledger: tuple[PrivacyEvent, ...], unit: Unit) -> tuple[str, ...]:
    if not ledger:
        return ()
    unit_text = Why.ONE_CLIENT() if unit == "client" else Why.ONE_EXAMPLE()
    neighbours = Why.REPLACE(what=unit_text) if ledger[0].relation == "replace" else Why.ADD_OR_REMOVE(what=unit_text)
    if any(event.sampling != "none" for event in ledger):
        return (neighbours, Why.SECRET_SAMPLE())
    return (neighbours,)
