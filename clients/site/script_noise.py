"""What a site knows about the noise that a script adds with Opacus."""

import math
from contextlib import suppress

from murmur.engine.task.task_code import code_files
from murmur.protocol.site_code import ScriptEpsilon
from murmur.protocol.task_references import names_script

from ..offers.decisions import SiteOffers
from ..settings import TaskEntry
from .privacy_ledger import Charge, spent

_CALL = "make_private"
DIGITS = 2  # of a reported epsilon; further ones would show the site's number of rows


def may_add_noise(entry: TaskEntry, offers: SiteOffers | None = None, sha256: str = "") -> bool:
    """Return whether a script's files call Opacus. Only its training shows whether it really does."""
    if offers and offers.find(sha256):
        offer = offers.files(sha256)
        return names_script(offer.reference) and any(_CALL in text for text in offer.files.values())
    with suppress(OSError):
        files = code_files(entry.reference) if names_script(entry.reference) else ()
        return any(_CALL.encode() in file.read_bytes() for file in files)
    return False


def epsilon_to_report(charges: list[Charge], delta: float) -> ScriptEpsilon:
    """Return what the charges of a run have spent, rounded up."""
    value = spent(charges, delta).value
    if not math.isfinite(value):
        return ScriptEpsilon(value=None, delta=delta, rounds=len(charges))
    places = DIGITS - 1 - math.floor(math.log10(value or 1))
    return ScriptEpsilon(
        value=round(math.ceil(value * 10**places) / 10**places, places), delta=delta, rounds=len(charges)
    )
