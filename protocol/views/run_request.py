"""What a coordinator tells a site about a run, for the people who decide there."""

from typing import Annotated

from pydantic import Field

from ..encoding import unb64
from ..recipes.base import Name
from .base import View

MAX_NAMED_SITES = 50  # maximum number of sites that a request names; the others are only counted
PublicKey = Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=$")]  # 32 bytes in base64


class RunRequest(View):
    """A run's description for a site's staff. Unknown fields are ignored.

    Attributes:
        sites: The names of other sites that the run may select.
        site_count: Their number, including those that are left out of the list.
        keys: Their identity keys, by name.
    """

    requested_by: str = Field(default="", max_length=64)
    description: str = Field(default="", max_length=2000)
    tags: tuple[str, ...] = Field(default=(), max_length=20)
    rounds: int = Field(default=0, ge=0, le=1_000_000)
    sites: tuple[str, ...] = Field(default=(), max_length=MAX_NAMED_SITES)
    site_count: int = Field(default=0, ge=0)
    keys: dict[Name, PublicKey] = Field(default={})

    def public_keys(self, me: str) -> dict[str, bytes]:
        """Return the keys of the other sites than this one."""
        return {name: unb64(key) for name, key in self.keys.items() if name != me}
