"""All errors as one tree; `code` is stable and travels on the wire (RFC 9457 problem documents).

MurmurError
├── PeerError                   the other side broke a rule; the request changed nothing (4xx)
│   ├── ProtocolMismatch        other version of the protocol
│   ├── NotAuthenticated        missing, wrong or expired credentials; gives no reason
│   │   └── Replayed            a signed request that is repeated or too old
│   ├── NotAllowed              authenticated, but lacks the right
│   │   └── NotApproved         enrolled, an admin has not approved the key yet
│   ├── NotFound
│   ├── Conflict                contradicts something already accepted
│   │   └── WrongOffset         an upload continues at `offset`
│   ├── TooLate                 the round continued without it
│   ├── TooLarge
│   ├── BadRequest              malformed body
│   ├── TooManyTries            too many attempts; nothing was checked (429)
│   └── BadUpdate               an invalid update
│       ├── RangeTooNarrow      an update didn't fit into a masked sum; repeated with a wider range
│       └── SumTooLarge         a masked sum that may have wrapped; repeated with more bits
├── PrivacyRefusal              continuing could reveal private data (see `privacy`)
├── OperatorError               invalid settings or files; the message says what to change
│   ├── StorageDenied           the storage denies access; continues once it is granted (507)
│   ├── NoTrainingData          a site has only test data, and the round can't take it
│   ├── ValuesMissing           the code needs a shared value that the sites have yet to compute
│   └── ContractViolated        a site's data isn't what the task declares: units, columns, codes
├── Unavailable                 starting, stopping or overloaded; retry later (503)
│   └── StorageFull             disk full; continues once there is space (507)
└── InternalError               a bug in Murmur (500)
    └── IllegalTransition       a state machine got an event that its state does not allow
"""

import re
from contextlib import suppress
from typing import Any, ClassVar, Self

from .reasons import as_reason, from_json, to_json

_MARKERS = re.compile(r"\n[ \t]*[~^][ ~^]*(?=\n|$)")  # the lines with which Python marks a part of the code above


class MurmurError(Exception):
    """Base class of all errors of Murmur.

    Attributes:
        code: The stable name of the error on the wire.
        status: Its HTTP status.
        title: A short description of this kind of error.
        detail: The message; the title if none was given.
        facts: Further values for the problem document, from the constructor's keyword arguments. At a site, `public`
            replaces the message for the coordinator, and `summary` only says what kind of error it is.
    """

    code: ClassVar[str] = "error"
    status: ClassVar[int] = 500
    title: ClassVar[str] = "Error"

    def __init__(self, detail: str = "", /, **facts: Any) -> None:
        super().__init__(detail or self.title)
        self.detail = detail or self.title
        self.facts = facts

    @property
    def retry_after_s(self) -> int | None:
        """Seconds until the request may succeed, for `Retry-After`; None if unknown."""
        return None

    @property
    def detail_with_notes(self) -> str:
        """The message followed by its notes, such as the client at which a simulation failed."""
        if not (notes := getattr(self, "__notes__", ())):
            return self.detail  # a reason keeps its code
        separator = "\n\n" if "\n" in self.detail else "; "  # it may end in code to paste
        return separator.join([self.detail, *notes])

    def without_data(self) -> Self:
        """Declare that the message has none of a site's data, so that an agent sends it with its values."""
        self.facts["public"] = self.detail
        return self

    def problem(self) -> dict[str, Any]:
        """Return the RFC 9457 problem document of this error. It keeps the codes of its reasons."""
        codes: dict[str, Any] = {}
        if data := as_reason(self.detail).data:
            codes["reason_data"] = data
        if "public" in self.facts:
            codes["public"] = to_json(self.facts["public"])
        return {
            "type": f"urn:murmur:error:{self.code}",
            "title": self.title,
            "status": self.status,
            "detail": self.detail,
            "code": self.code,
            **self.facts,
            **codes,
        }

    def __reduce__(self) -> tuple[Any, ...]:
        return from_problem, (self.problem(),)  # between processes, errors travel as problem documents


class PeerError(MurmurError):
    code = "peer_error"
    status = 400
    title = "Request rejected"


class ProtocolMismatch(PeerError):
    code = "protocol_mismatch"
    status = 426
    title = "The other side uses another protocol version"


class NotAuthenticated(PeerError):
    code = "not_authenticated"
    status = 401
    title = "Not authenticated"


class Replayed(NotAuthenticated):
    code = "replayed"
    title = "A signed request was repeated or is too old"


class NotAllowed(PeerError):
    code = "not_allowed"
    status = 403
    title = "Not allowed"


class NotApproved(NotAllowed):
    code = "not_approved"
    title = "An admin has not approved this site yet"


class NotFound(PeerError):
    code = "not_found"
    status = 404
    title = "Not found"


class Conflict(PeerError):
    code = "conflict"
    status = 409
    title = "This contradicts something already accepted"


class WrongOffset(Conflict):
    code = "wrong_offset"
    title = "The upload continues at another byte"


class TooLate(PeerError):
    code = "too_late"
    status = 410
    title = "The round continued without this"


class TooLarge(PeerError):
    code = "too_large"
    status = 413
    title = "Larger than allowed"


class BadRequest(PeerError):
    code = "bad_request"
    status = 422
    title = "Invalid request"


class TooManyTries(PeerError):
    """Too many attempts; nothing was checked. The fact `retry_after_s` has the whole seconds until the next one."""

    code = "too_many_tries"
    status = 429
    title = "Too many tries"

    @property
    def retry_after_s(self) -> int | None:
        return self.facts.get("retry_after_s")


class BadUpdate(PeerError):
    code = "bad_update"
    status = 422
    title = "Invalid update"


class RangeTooNarrow(BadUpdate):
    code = "range_too_narrow"
    title = "An update did not fit into the masked sum"

    @property
    def widening(self) -> dict[str, int]:
        """`SecureTerms.widening` for the next attempt."""
        return self.facts["widening"]

    @property
    def group(self) -> int:
        """The number of the group whose sum it was; 0 without groups."""
        return self.facts.get("group", 0)


class SumTooLarge(BadUpdate):
    code = "sum_too_large"
    title = "The masked sum may have overflowed"


class PrivacyRefusal(MurmurError):
    """Raised by either side of secure aggregation. `reason` is one of a fixed set, for which pages have texts."""

    code = "privacy_refusal"
    status = 409
    title = "Refused: continuing could reveal an individual update"

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(detail, reason=reason)
        self.reason = reason


class OperatorError(MurmurError):
    code = "operator_error"
    status = 400
    title = "Invalid settings"


class ContractViolated(OperatorError):
    """A site trains nothing on such data. The fact `public` is for the coordinator: the rules, without values."""

    code = "contract_violated"
    title = "The site's data can't be used"


class NoTrainingData(OperatorError):
    """The run's later training rounds leave this site out."""

    code = "no_training_data"
    title = "This site has only test data, so it measures only the final version"


class ValuesMissing(OperatorError):
    """The code asks `murmur.shared` for a value that it was not given, and that the sites could compute."""

    code = "values_missing"


class Unavailable(MurmurError):
    code = "unavailable"
    status = 503
    title = "Temporarily unavailable, try again"

    @property
    def retry_after_s(self) -> int | None:
        return 2


class StorageFull(Unavailable):
    """Nothing was stored, and existing data is intact. Its facts are `free_bytes` and `needed_bytes`."""

    code = "storage_full"
    status = 507
    title = "Not enough disk space"


class StorageDenied(OperatorError):
    """The storage denies access until an operator acts. As with a full disk, nothing is lost, and work can wait."""

    code = "storage_denied"
    status = 507  # agents repeat such a request
    title = "The storage denies access"


class InternalError(MurmurError):
    code = "internal"
    status = 500
    title = "Internal error"


class IllegalTransition(InternalError):
    code = "illegal_transition"
    title = "Invalid state transition"


def without_markers(text: str) -> str:
    """Remove a traceback's lines of ~ and ^, which are useless once it is truncated or wrapped."""
    return _MARKERS.sub("", text)


def _classes_by_code(base: type[MurmurError]) -> dict[str, type[MurmurError]]:
    """Return a class and all its subclasses by code. A subclass that inherits its code does not replace its parent."""
    classes: dict[str, type[MurmurError]] = {}
    for child in base.__subclasses__():
        classes |= _classes_by_code(child)
    return classes | {base.code: base}


def from_problem(document: dict[str, Any]) -> MurmurError:
    """Rebuild the error that a problem document describes: the inverse of `MurmurError.problem`.

    An unknown code becomes a PeerError if its status is 4xx, and otherwise an InternalError.
    """
    status = document.get("status")
    if not isinstance(status, int):
        status = 500
    fallback_class = PeerError if 400 <= status < 500 else InternalError
    error_class = _classes_by_code(MurmurError).get(str(document.get("code")), fallback_class)

    detail = str(document.get("detail", ""))
    with suppress(ValueError):
        detail = from_json({"text": detail, "data": document.get("reason_data")})

    if error_class is PrivacyRefusal:
        return PrivacyRefusal(str(document.get("reason", "unknown")), detail)

    standard_keys = {"type", "title", "status", "detail", "code", "reason_data"}
    facts = {key: value for key, value in document.items() if key not in standard_keys}
    if isinstance(facts.get("public"), dict):
        facts["public"] = from_json(facts["public"])
    error = error_class.__new__(error_class)  # constructors may take other arguments than the problem document has
    MurmurError.__init__(error, detail, **facts)
    return error
