"""Manifests of a short masked run."""

import hashlib
from collections.abc import Callable
from typing import Any

from murmur.privacy.manifest import Manifest, Server, digest_of, masked_sum
from murmur.protocol.encoding import b64
from murmur.protocol.messages import Kind, Total, settings_digest

from .conftest import Fleet, make_context, public_of

SETTINGS = {"mu": 0.0, "seed": 7, "train": {"lr": 0.1}, "weighting": "examples", "metrics": ["loss"]}


COHORT = tuple(f"c{i:02}" for i in range(4))


DROPPED = {2: "c03"}  # round -> client that distributes shares but does not upload


def model(n: int) -> str:
    return hashlib.sha256(f"version {n}".encode()).hexdigest()


def made(n: int, previous: str | None, **changes: Any) -> Manifest:
    """Round n of the run: 1 to 3 train, 4 evaluates."""
    kind = Kind.TRAIN if n < 4 else Kind.EVALUATE
    values = {
        "run": "r1",
        "round": n,
        "attempt": 1,
        "kind": kind,
        "task": "digits",
        "previous": previous,
        "base": model(n - 1),
        "version": model(n) if n < 4 else None,
        "settings": SETTINGS,
        "server": Server(
            strategy={"server": "Adam"},
            optimizer_before=model(10 + n - 1) if n > 1 else None,
            optimizer_after=model(10 + n) if n < 4 else None,
        ),
        "cohort": COHORT,
        "metrics": {str(n): {"loss": Total(sum=2.5, count=10.0)}},
    }
    return Manifest.model_validate(values | changes)


def masked(n: int, previous: str | None) -> Manifest:
    digest = settings_digest(SETTINGS)
    kind = "train" if n < 4 else "evaluate"
    terms = make_context(4, 10, round=n, kind=kind, model_sha256=model(n - 1), settings_sha256=digest)
    fleet = Fleet(terms, seed=f"round {n}")
    inside = fleet.without({DROPPED.get(n, "")})
    for phase in (fleet.advertise, fleet.share, fleet.open):
        phase(COHORT)
    for phase in (fleet.upload, fleet.agree, fleet.reveal):
        phase(inside)
    ring, aux = fleet.unmask()
    messages = {"adverts": fleet.adverts, "shares": fleet.shares, "survivors": fleet.told, "agrees": fleet.agrees}
    return made(n, previous, sums=(masked_sum(terms, **messages, unmasked=(ring, aux)),))


def history(make: Callable[[int, str | None], Manifest]) -> list[str]:
    texts: list[str] = []
    for n in range(1, 5):
        texts.append(make(n, digest_of(texts[-1]) if texts else None).text())
    return texts


def keys() -> dict[str, str]:
    return {u: b64(public_of(u)) for u in COHORT}
