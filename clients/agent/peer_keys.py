"""The identity keys of the other clients, and which of them a site knows to be real.

A coordinator could invent sites, fill a round with them, and read the update of the only real one. So a site *pins*
the partners of its first masked run. It admits later keys, but counts them as colluders until its staff confirm them.
With the default threshold, three pinned sites admit up to three others.

    peers.json          the key of each known client
    later-peers.json    those of them that are not pinned, oldest first
    new-peers.json      the keys that this site has refused, until its staff confirm them

The files are read at each use, so that a command can confirm a key while the agent runs.
"""

import hashlib
import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Literal

from murmur.privacy.policy import Policy
from murmur.protocol.availability import MOST_KEYS
from murmur.protocol.encoding import b64, canonical_json, fingerprint, unb64
from murmur.protocol.errors import BadRequest, Conflict, NotFound, OperatorError, PrivacyRefusal
from murmur.protocol.messages import SecureTerms
from murmur.protocol.reasons import Why
from murmur.protocol.system.files import write_json

from ..settings import SitePolicy

UNCONFIRMED = ("untrusted", "changed_key")  # the reasons of the refusals that a confirmation ends
LATER_FILE = "later-peers.json"
CODE_BYTES = 10  # of the code for a list of keys
CODE_ITERATIONS = 100_000  # make it too costly for a coordinator to search for two lists with one code

Standing = Literal["pinned", "new", "changed"]
ReadPartners = Callable[[], Mapping[str, bytes]]


@dataclass(frozen=True, kw_only=True, slots=True)
class NewKey:
    """A client's key that waits for this site's staff.

    Attributes:
        is_in_policy: Whether the policy lists another key for the client, so that only a change of the policy helps.
    """

    name: str
    fingerprint: str
    is_in_policy: bool


class PeerKeys:
    """The keys in an agent's working folder; thread-safe. Its methods raise OperatorError if a file is damaged."""

    def __init__(self, folder: Path) -> None:
        self._known_file = folder / "peers.json"
        self._later_file = folder / LATER_FILE
        self._new_file = folder / "new-peers.json"
        self._lock = threading.Lock()

    def known(self) -> dict[str, bytes]:
        """Return the key of each known client."""
        return _read_keys(self._known_file)

    def pinned(self) -> dict[str, bytes]:
        """Return the keys of the first partners, and those that the staff have confirmed."""
        later = _read_keys(self._later_file)
        return {name: key for name, key in self.known().items() if name not in later}

    def standings(self, peers: Mapping[str, bytes], policy: SitePolicy) -> dict[str, Standing]:
        """Return for each of these keys whether this site knows it to be real."""
        known = self.known()
        pinned = self.pinned()

        def standing(name: str, key: bytes) -> Standing:
            matches_policy = policy.key_is_trusted(name, key)
            if matches_policy is not None:
                return "pinned" if matches_policy else "changed"
            if known.get(name, key) != key:
                return "changed"
            return "pinned" if name in pinned else "new"

        return {name: standing(name, key) for name, key in peers.items()}

    def check(self, peers: Mapping[str, bytes], policy: SitePolicy) -> None:
        """Raise PrivacyRefusal unless this site trusts each of these keys. The others then wait for its staff.

        A client that the policy lists must have the listed key. Any other client must have the same key as in earlier
        rounds, and a new one is only admitted if the policy has `accept_new`.
        """
        known = self.known()
        refusals = {name: why for name, key in peers.items() if (why := _refusal(name, key, known, policy))}
        if not refusals:
            return

        self._ask_staff({name: peers[name] for name in refusals})
        raise next(iter(refusals.values()))

    def admit_round(
        self, peers: Mapping[str, bytes], policy: SitePolicy, terms: SecureTerms, read_partners: ReadPartners
    ) -> Policy:
        """Check and admit a round's keys. In the site's first masked run, first pin those of all the run's sites."""
        if policy.accept_new and not self.known():
            self.remember(read_partners())
        self.check(peers, policy)
        return self.admit(peers, policy, terms)

    def admit(self, peers: Mapping[str, bytes], policy: SitePolicy, terms: SecureTerms) -> Policy:
        """Admit the checked keys of a round, and return the site's policy with the unpinned ones as colluders.

        Raises:
            PrivacyRefusal: With so many colluders, the coordinator could read this site's update. The newest of them
                then wait for the staff, and the next attempt can do without them.
        """
        standings = self.standings(peers, policy) if self.known() else {}
        strangers = {name: peers[name] for name, standing in standings.items() if standing != "pinned"}
        newcomers = strangers.keys() - self.known().keys()
        if newcomers:
            with self._lock:
                _write_keys(self._later_file, _read_keys(self._later_file) | strangers)
                _write_keys(self._known_file, self.known() | strangers)

        masking = replace(policy.masking, colluders=policy.colluders + len(strangers))
        try:
            masking.check(terms)
        except PrivacyRefusal:
            by_age = [name for name in _read_keys(self._later_file) if name in strangers]
            self._ask_staff({name: strangers[name] for name in sorted(newcomers) or by_age[-1:]})
            raise PrivacyRefusal("untrusted", Why.TOO_MANY_NEW_KEYS(n=len(strangers))) from None
        self.remember(peers)
        return masking

    def remember(self, peers: Mapping[str, bytes]) -> None:
        """From now on, these clients must use these keys. Those that were not known yet are pinned."""
        with self._lock:
            known = self.known()
            if known | dict(peers) != known:
                _write_keys(self._known_file, known | dict(peers))
            _remove_keys(self._new_file, peers)

    def unconfirmed(self, policy: SitePolicy) -> list[NewKey]:
        """Return the keys that this site has refused and would still refuse."""
        waiting = _read_keys(self._new_file)
        known = self.known() if waiting else {}
        standings = self.standings(waiting, policy) if waiting else {}
        return [
            NewKey(name=name, fingerprint=fingerprint(key), is_in_policy=name in policy.trusted)
            for name, key in waiting.items()
            if _refusal(name, key, known, policy) or (name in known and standings[name] == "new")
        ]

    def confirm(self, name: str, key_fingerprint: str, policy: SitePolicy) -> None:
        """Trust a client's new key, if it has the fingerprint that the staff have compared. Spaces don't matter.

        Raises:
            NotFound: No key of this client waits.
            Conflict: The key has another fingerprint, or the policy lists another key.
        """
        key = (_read_keys(self._later_file) | _read_keys(self._new_file)).get(name)
        if key is None:
            raise NotFound(Why.NO_NEW_KEY(client=name))
        if _digits(fingerprint(key)) != _digits(key_fingerprint):
            raise Conflict(Why.OTHER_NEW_KEY(client=name))
        if policy.key_is_trusted(name, key) is False:
            raise Conflict(Why.KEY_PINNED(client=name))
        self._pin({name: key})

    def confirm_all(self, code: str, own_key: Mapping[str, bytes]) -> list[str]:
        """Pin all known keys, if their list has the code that the staff have compared. Return the newly pinned names.

        Raises:
            Conflict: The list has another code.
        """
        known = self.known()
        if _digits(list_code(known | dict(own_key))) != _digits(code):
            raise Conflict(Why.OTHER_PARTNERS())
        later = {name: known[name] for name in _read_keys(self._later_file) if name in known}
        self._pin(later)
        return sorted(later)

    def _pin(self, peers: Mapping[str, bytes]) -> None:
        self.remember(peers)
        with self._lock:
            _remove_keys(self._later_file, peers)

    def _ask_staff(self, peers: Mapping[str, bytes]) -> None:
        with self._lock:
            waiting = _read_keys(self._new_file) | dict(peers)
            _write_keys(self._new_file, dict(list(waiting.items())[-MOST_KEYS:]))


def list_code(keys: Mapping[str, bytes]) -> str:
    """Return a short code for the names and keys of some sites, such as 3f2a-9c01-b7d4-e6f8-17aa."""
    return _code_of(canonical_json({name: b64(key) for name, key in keys.items()}))


@lru_cache(maxsize=64)
def _code_of(keys: bytes) -> str:
    return hashlib.pbkdf2_hmac("sha256", keys, b"murmur partners", CODE_ITERATIONS, CODE_BYTES).hex("-", 2)


def _refusal(name: str, key: bytes, known: Mapping[str, bytes], policy: SitePolicy) -> PrivacyRefusal | None:
    matches_policy = policy.key_is_trusted(name, key)  # None if the policy does not list this client
    if matches_policy:
        return None

    earlier_key = known.get(name)
    is_unwelcome_newcomer = earlier_key is None and not policy.accept_new
    if matches_policy is False or is_unwelcome_newcomer:
        return PrivacyRefusal("untrusted", Why.KEY_UNTRUSTED(client=name, key=fingerprint(key)))
    if earlier_key is not None and earlier_key != key:
        return PrivacyRefusal(
            "changed_key",
            f"{name} takes part with the key {fingerprint(key)}, earlier it was {fingerprint(earlier_key)}: ask that "
            "organization; if it has a new key, confirm it on this site's page",
        )
    return None


def _digits(key_fingerprint: str) -> str:
    return "".join(key_fingerprint.lower().replace("-", " ").split())


def _read_keys(path: Path) -> dict[str, bytes]:
    try:
        return {str(name): unb64(key) for name, key in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise OperatorError(f"cannot read {path}, where this agent keeps its state: {error}") from None
    except BadRequest, ValueError, TypeError, AttributeError:
        remedy = "restore it. Deleting it would confirm its keys" if path.name == LATER_FILE else "restore or delete it"
        raise OperatorError(f"{path} is damaged: {remedy}") from None


def _remove_keys(path: Path, names: Mapping[str, bytes]) -> None:
    keys = _read_keys(path)
    if not keys.keys().isdisjoint(names):
        _write_keys(path, {name: key for name, key in keys.items() if name not in names})


def _write_keys(path: Path, keys: Mapping[str, bytes]) -> None:
    write_json(path, {name: b64(key) for name, key in keys.items()})
