"""Offline verification of the manifests of runs: signatures, hash chain and consistency.

This proves who took part with which keys, that enough clients signed the same list of summed updates, under which
terms, and that no round was changed later. It can't prove that the version was computed from the sum with the recorded
hash (the sum itself is not stored), that the coordinator's record of a plain round is true, or that keys belong to the
named clients, unless they are compared with a list.
"""

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import NamedTuple

from murmur.protocol.encoding import DIGEST, b64, canonical_json, fingerprint
from murmur.protocol.errors import BadRequest, PrivacyRefusal
from murmur.protocol.messages import Kind, settings_digest

from . import bodies
from .context import Context
from .manifest import Manifest, MaskedSum, digest_of, read

BROKEN: dict[str, str] = {
    "not_a_manifest": "This is no manifest, or not one that this release can read.",
    "two_manifests": "Two different manifests stand for one round.",
    "missing_round": "The manifest of a round is missing.",
    "other_past": "It does not name the manifest of the round before: one of the two was changed.",
    "other_model": "It does not start from the version that the round before made.",
    "other_optimizer": "It does not start from the optimizer's state that the round before left.",
    "bad_version": "A training round made no version, or an evaluation made one.",
    "bad_terms": "Under its terms no masked sum may be taken.",
    "other_terms": "The terms that the clients signed are not those that the manifest states.",
    "other_cohort": "The clients of its sums are not those that were asked.",
    "bad_advert": "A client's keys are not what it signed.",
    "other_session": "Its session is not that of its terms and keys.",
    "other_shares": "What the masks depend on is not what the clients shared.",
    "bad_survivors": "Its list of whose updates are in the sum cannot be right.",
    "bad_agreement": "A client did not sign this list of whose updates are in the sum.",
    "too_few": "Too few clients signed, or are in the sum.",
    "changed_key": "A client took part under another key than in another round.",
    "untrusted": "A client took part under a key that is not on the list of trusted keys.",
    "other_file": "A model file is no version of these rounds, or not the one that it is named as.",
}
"""What is wrong with a round, by stable code."""

NOTES: dict[str, str] = {
    "identities_unchecked": "Whose keys these are was not checked: compare them with a list of trusted keys.",
    "starts_late": "The rounds before the first one are not covered.",
    "plain": "Rounds without masks carry no client's signature: for them the coordinator's word stands alone.",
    "models_unchecked": "The model files were not compared.",
}
"""What was not checked, by stable code."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AuditFinding:
    """A finding about a round (0: no particular round), with a known code."""

    code: str
    run: str = ""
    round: int = 0
    detail: str = ""

    @property
    def sentence(self) -> str:
        """A description without details."""
        return BROKEN.get(self.code) or NOTES[self.code]


@dataclass(frozen=True, kw_only=True, slots=True)
class Chain:
    """The verified rounds of one run. `version`: the last one that a round created."""

    run: str
    first: int
    last: int
    masked: int
    plain: int
    version: str | None
    clients: tuple[str, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class Report:
    """All findings, by run and round; `broken` is empty if everything is valid."""

    chains: tuple[Chain, ...]
    broken: tuple[AuditFinding, ...]
    notes: tuple[AuditFinding, ...]

    @property
    def ok(self) -> bool:
        return bool(self.chains) and not self.broken


class _Broken(Exception):
    """A failed check; `code` is a key of BROKEN."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(code)
        self.code = code
        self.detail = detail


@dataclass
class _Run:
    """The manifests of one run by round number, as texts and parsed."""

    texts: dict[int, str] = field(default_factory=dict[int, str])
    rounds: dict[int, Manifest] = field(default_factory=dict[int, Manifest])


class _FirstKey(NamedTuple):
    """The identity key, as base64, with which a client first appeared, and where."""

    key: str
    run: str
    round: int


def verify(
    manifests: Mapping[str, str],
    *,
    identities: Mapping[str, str] | None = None,
    models: Mapping[str, str] | None = None,
) -> Report:
    """Verify manifests individually and against each other. Their content never causes an exception.

    Args:
        manifests: The texts, by the name to use in findings about an unreadable one.
        identities: The trusted keys by client, as base64 or fingerprint. A client that is missing here is a finding.
            With None, the owners of the keys are not checked.
        models: The SHA-256 of model files, by file name.

    Returns:
        A summary of each run, what is broken, and notes on what was not checked.
    """
    runs, broken = _collect_runs(manifests)

    first_keys: dict[str, _FirstKey] = {}
    for name in sorted(runs):
        broken += _check_run(name, runs[name], identities, first_keys)
    broken += _check_files(runs, models or {})

    chains = tuple(_summarize_run(name, runs[name]) for name in sorted(runs))
    return Report(chains=chains, broken=tuple(broken), notes=tuple(_notes(chains, identities, models)))


def _collect_runs(manifests: Mapping[str, str]) -> tuple[dict[str, _Run], list[AuditFinding]]:
    """Parse manifests and group them by run; return the runs, and findings for unreadable or conflicting manifests.

    Of two different manifests for one round, the first is kept. The exception is a run that was extended: there, the
    training round replaces the former final evaluation, without a finding.
    """
    runs: dict[str, _Run] = {}
    broken: list[AuditFinding] = []
    for name, text in manifests.items():
        try:
            manifest = read(text)
        except BadRequest as error:
            broken.append(AuditFinding(code="not_a_manifest", detail=f"{name}: {error.detail}"))
            continue

        run = runs.setdefault(manifest.run, _Run())
        same_round = run.rounds.get(manifest.round)
        if same_round and _supersedes(same_round, manifest):
            continue
        if same_round and _supersedes(manifest, same_round):
            del run.texts[manifest.round]

        if run.texts.setdefault(manifest.round, text) != text:
            detail = f"one is {name}"
            broken.append(AuditFinding(code="two_manifests", run=manifest.run, round=manifest.round, detail=detail))
            continue
        run.rounds[manifest.round] = manifest
    return runs, broken


def _supersedes(training: Manifest, evaluation: Manifest) -> bool:
    """Return whether a run got more rounds, so that this training took the place of its final evaluation."""
    return (
        training.kind is Kind.TRAIN
        and evaluation.kind is Kind.EVALUATE
        and training.attempt > evaluation.attempt
        and training.previous == evaluation.previous
    )


def _check_run(
    name: str, run: _Run, identities: Mapping[str, str] | None, first_keys: dict[str, _FirstKey]
) -> Generator[AuditFinding]:
    """Yield up to two findings per round: one about its link to the previous round, one about its content and keys.

    `identities` are the trusted keys, if any. Clients that appear for the first time are added to `first_keys`, which
    all runs share, so that a changed key is also noticed across runs.
    """
    previous: int | None = None
    for number in sorted(run.rounds):
        manifest = run.rounds[number]
        try:
            if previous is None:
                _check_first(manifest)
            else:
                _check_link(run.texts[previous], run.rounds[previous], manifest)
        except _Broken as error:
            yield AuditFinding(code=error.code, run=name, round=number, detail=error.detail)

        try:
            for client, key in _check_content(manifest).items():
                first = first_keys.setdefault(client, _FirstKey(b64(key), name, number))
                _check_key(client, key, identities, first)
        except _Broken as error:
            yield AuditFinding(code=error.code, run=name, round=number, detail=error.detail)
        previous = number


# The chain


def _check_first(manifest: Manifest) -> None:
    if manifest.round == 1 and manifest.previous is not None:
        raise _Broken("other_past", "it is the first round, and names one before it")


def _check_link(before_text: str, before: Manifest, after: Manifest) -> None:
    """Raise _Broken unless `after` is the next round, names the hash of `before`, and starts from its results."""
    if after.round != before.round + 1:
        missing = f"{before.round + 1}"
        if after.round > before.round + 2:
            missing += f" to {after.round - 1}"
        raise _Broken("missing_round", f"nothing is known of round {missing}")

    before_digest = digest_of(before_text)
    if after.previous != before_digest:
        detail = f"it names {_short_hash(after.previous)}, round {before.round} is {_short_hash(before_digest)}"
        raise _Broken("other_past", detail)
    if after.base != (before.version or before.base):  # an evaluation makes no version
        detail = f"it starts from {_short_hash(after.base)}, round {before.round} made {_short_hash(before.version)}"
        raise _Broken("other_model", detail)
    if after.server.optimizer_before != before.server.optimizer_after:
        raise _Broken("other_optimizer", f"it starts from {_short_hash(after.server.optimizer_before)}")


def _short_hash(sha256: str | None) -> str:
    """Shorten a hash for display."""
    return sha256[:16] if sha256 else "none"


# One round


def _check_content(manifest: Manifest) -> dict[str, bytes]:
    """Check a manifest on its own, and return its clients' identity keys (none in a plain round); raise _Broken."""
    if (manifest.version is None) != (manifest.kind is Kind.EVALUATE):
        raise _Broken("bad_version", f"kind {manifest.kind}, version {manifest.version}")
    _check_cohort(manifest)
    if bool(manifest.sums) == bool(manifest.updates):
        raise _Broken("too_few", "a round is made of masked sums or of plain updates, and of one of the two")

    identity_keys: dict[str, bytes] = {}
    for masked_sum in manifest.sums:
        identity_keys |= _check_sum(manifest, masked_sum)
    return identity_keys


def _check_cohort(manifest: Manifest) -> None:
    """Raise _Broken unless the cohort is sorted, includes each contributor once, and is the union of the sums'."""
    cohort = set(manifest.cohort)
    contributors = set(manifest.contributors)
    if sorted(cohort) != list(manifest.cohort) or len(contributors) != len(manifest.contributors):
        raise _Broken("other_cohort", "a client occurs twice, or out of order")

    clients_of_sums = {client for masked_sum in manifest.sums for client in _strings_in(masked_sum.terms.get("cohort"))}
    sums_differ = bool(manifest.sums) and clients_of_sums != cohort
    if not contributors <= cohort or sums_differ:
        raise _Broken("other_cohort", f"{', '.join(manifest.cohort)[:200]} were asked")


def _strings_in(value: object) -> list[str]:
    """Return the strings in an unvalidated JSON list."""
    return [name for name in value if isinstance(name, str)] if isinstance(value, list) else []


def _check_sum(manifest: Manifest, masked_sum: MaskedSum) -> dict[str, bytes]:
    """Check one masked sum as its clients did, and return their identity keys; raise _Broken.

    The digests of the session and of the shares are recomputed from the record. The survivors must have sent keys and
    shares, and be enough. The message that listed them is rebuilt, to verify the signatures on it.
    """
    context = _check_terms(manifest, masked_sum)
    adverts = _check_adverts(context, masked_sum)

    session = bodies.session_digest(context.digest(), adverts)
    if session.hex() != masked_sum.session:
        raise _Broken(
            "other_session", f"it is {_short_hash(session.hex())}, {_short_hash(masked_sum.session)} is stated"
        )
    shared = bodies.shared_digest(session, {u: bytes.fromhex(deal) for u, deal in masked_sum.deals.items()})
    if shared.hex() != masked_sum.shared:
        raise _Broken(
            "other_shares", f"their digest is {_short_hash(shared.hex())}, {_short_hash(masked_sum.shared)} is stated"
        )

    if not set(masked_sum.survivors) <= masked_sum.deals.keys() <= adverts.keys():
        raise _Broken("bad_survivors", "a client is in the sum that shared no keys")
    survivor_fields = {
        "session": masked_sum.session,
        "shared": masked_sum.shared,
        "survivors": list(masked_sum.survivors),
    }
    try:
        survivors = bodies.load_survivors(bodies.dump("survivors", survivor_fields), len(context.cohort))
    except BadRequest as error:
        raise _Broken("bad_survivors", error.detail) from None
    if len(survivors.clients) < context.clients_needed:
        raise _Broken(
            "too_few", f"{len(survivors.clients)} updates are in the sum, {context.clients_needed} are the fewest"
        )

    _check_agreements(context, masked_sum, survivors, adverts)
    return {u: advert.identity for u, advert in adverts.items()}


def _check_terms(manifest: Manifest, masked_sum: MaskedSum) -> Context:
    """Return the terms of a masked sum; raise _Broken unless they are valid and match the manifest and their digest."""
    try:
        context = Context(**masked_sum.terms)  # type: ignore[arg-type]  # what is wrong with them is found here
        if canonical_json(context.terms()) != canonical_json(masked_sum.terms):
            raise ValueError("they are not valid terms")
    except PrivacyRefusal as error:
        raise _Broken("bad_terms", f"{error.reason}: {error.detail}") from None
    except (TypeError, ValueError, OverflowError) as error:
        raise _Broken("bad_terms", str(error)) from None

    stated = {
        "run": manifest.run,
        "round": manifest.round,
        "attempt": manifest.attempt,
        "kind": manifest.kind,
        "model_sha256": manifest.base,
        "settings_sha256": settings_digest(manifest.settings),
    }
    differing = [name for name, value in stated.items() if getattr(context, name) != value]
    if differing:
        raise _Broken("other_terms", f"they differ in {', '.join(differing)}")

    digest = context.digest().hex()
    if digest != masked_sum.context:
        raise _Broken(
            "other_terms", f"their digest is {_short_hash(digest)}, {_short_hash(masked_sum.context)} is stated"
        )
    return context


def _check_adverts(context: Context, masked_sum: MaskedSum) -> dict[str, bodies.Advert]:
    """Return a sum's adverts by client; raise _Broken unless they are validly signed, sorted and have distinct keys."""
    try:
        listed = [bodies.Advert.of(row, context, context.digest()) for row in masked_sum.adverts]
        adverts = {advert.client: advert for advert in listed}
        bodies.check_distinct(adverts)
    except PrivacyRefusal as error:
        raise _Broken("bad_advert", f"{error.reason}: {error.detail}") from None
    except BadRequest as error:
        raise _Broken("bad_advert", error.detail) from None
    if [advert.client for advert in listed] != sorted(adverts):
        raise _Broken("bad_advert", "the roster is not sorted, each client once")
    return adverts


def _check_agreements(
    context: Context, masked_sum: MaskedSum, survivors: bodies.Survivors, adverts: Mapping[str, bodies.Advert]
) -> None:
    """Raise _Broken unless at least the threshold of clients signed the list, all of them validly and as survivors."""
    for u, encoded in masked_sum.agrees.items():
        if u not in survivors.clients:
            raise _Broken("bad_agreement", f"{u} signed, and is not in the sum")
        statement = {**bodies.agreement(u, survivors), "kind": "agree"}
        try:
            signature = bodies.parse_bytes(encoded, bodies.SIGNATURE_BYTES, "signature")
            bodies.check_statement(statement, signature, adverts[u].identity, u)
        except PrivacyRefusal, BadRequest:
            raise _Broken("bad_agreement", f"what stands there for {u} is no signature of it on this list") from None
    if len(masked_sum.agrees) < context.threshold:
        raise _Broken("too_few", f"{len(masked_sum.agrees)} clients signed the list, {context.threshold} are needed")


def _check_key(client: str, key: bytes, identities: Mapping[str, str] | None, first: _FirstKey) -> None:
    """Raise _Broken if a client's identity key differs from its first one, or is not among the trusted `identities`."""
    if first.key != b64(key):
        detail = f"{client} has the key {fingerprint(key)}, in {first.run} round {first.round} it had another"
        raise _Broken("changed_key", detail)
    if identities is not None and identities.get(client) not in (b64(key), fingerprint(key)):
        listed = "another is on the list" if client in identities else "the list does not name it"
        raise _Broken("untrusted", f"{client} has the key {fingerprint(key)}, {listed}")


# Files and formatting


def _check_files(runs: Mapping[str, _Run], models: Mapping[str, str]) -> Generator[AuditFinding]:
    """Yield a finding for each model file that is named after another hash than its own, or that no round mentions."""

    versions: set[str | None] = set()
    for run in runs.values():
        for manifest in run.rounds.values():
            versions.update((manifest.base, manifest.version))

    for name, sha256 in sorted(models.items()):
        stem = PurePath(name).stem
        if DIGEST.fullmatch(stem) and stem != sha256:
            yield AuditFinding(code="other_file", detail=f"{name} has the SHA-256 {sha256}")
        elif sha256 not in versions:
            yield AuditFinding(code="other_file", detail=f"no round names {name}, whose SHA-256 is {sha256}")


def _summarize_run(name: str, run: _Run) -> Chain:
    """Summarize the rounds of one run for the report."""
    rounds = [run.rounds[number] for number in sorted(run.rounds)]
    masked = sum(bool(manifest.sums) for manifest in rounds)
    return Chain(
        run=name,
        first=rounds[0].round,
        last=rounds[-1].round,
        masked=masked,
        plain=len(rounds) - masked,
        version=next((manifest.version for manifest in reversed(rounds) if manifest.version), None),
        clients=tuple(sorted({client for manifest in rounds for client in manifest.contributors})),
    )


def _notes(
    chains: Sequence[Chain], identities: Mapping[str, str] | None, models: Mapping[str, str] | None
) -> Generator[AuditFinding]:
    """Yield what could not be verified: earlier rounds, plain rounds, the owners of the keys, and the model files."""
    for chain in chains:
        if chain.first > 1:
            yield AuditFinding(
                code="starts_late", run=chain.run, round=chain.first, detail=f"it is round {chain.first}"
            )
        if chain.plain:
            yield AuditFinding(
                code="plain", run=chain.run, detail=f"{chain.plain} of {chain.plain + chain.masked} rounds"
            )
    if identities is None and any(chain.masked for chain in chains):
        yield AuditFinding(code="identities_unchecked")
    if models is None and chains:
        yield AuditFinding(code="models_unchecked")
