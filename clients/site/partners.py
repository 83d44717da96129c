"""The sites that this one masks with, in words, for its page, its status and its receipts."""

from collections.abc import Mapping
from typing import NamedTuple

from murmur.protocol.encoding import fingerprint, unb64
from murmur.web.text.language import _

from ..agent.peer_keys import PeerKeys, Standing, list_code
from ..identity import load_identity
from ..settings import Settings


class Partner(NamedTuple):
    name: str
    fingerprint: str
    standing: Standing

    @property
    def mark(self) -> str:
        """What sets it apart from a pinned partner, translated; empty for one."""
        return {"pinned": "", "new": _("new"), "changed": _("another key than before")}[self.standing]


class Partners(NamedTuple):
    """Some other sites, by name.

    Attributes:
        code: Stands for their keys and this site's, so that all sites with the same list have the same code.
    """

    sites: list[Partner]
    code: str

    @staticmethod
    def of(settings: Settings, keys: Mapping[str, bytes] | None = None) -> Partners:
        """Describe these keys, or else all that the site knows."""
        peer_keys = PeerKeys(settings.workdir)
        keys = peer_keys.known() if keys is None else keys
        standings = peer_keys.standings(keys, settings.policy)
        sites = [Partner(name, fingerprint(keys[name]), standings[name]) for name in sorted(keys)]
        return Partners(sites, list_code({**keys, **own_key(settings)}) if keys else "")

    @property
    def unconfirmed(self) -> list[str]:
        return [partner.name for partner in self.sites if partner.standing == "new"]


def own_key(settings: Settings) -> dict[str, bytes]:
    return {settings.name: unb64(load_identity(settings.key_file).public_b64)}
