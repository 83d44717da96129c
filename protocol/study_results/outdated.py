"""The later changes that outdate a result."""

from pydantic import BaseModel, ConfigDict


class Outdated(BaseModel):
    """What has changed since a result was computed.

    Attributes:
        remapped: The result's columns whose mapping has changed at a site, with these sites.
        redefined: The result's columns that the dictionary now defines differently, or no longer has.
        release: The study's current release, if the result is of an earlier one.
    """

    model_config = ConfigDict(frozen=True)

    remapped: dict[str, list[str]] = {}
    redefined: list[str] = []
    release: int | None = None
