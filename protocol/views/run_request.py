"""What a coordinator tells a site about a run, for the people who decide there."""

from __future__ import annotations

from pydantic import Field

from . import View

NAMED = 50  # sites; the others are only counted


class RunRequest(View):
    """sites: names of other sites that the run may select; site_count: their number. Unknown fields are ignored."""

    requested_by: str = Field(default="", max_length=64)
    description: str = Field(default="", max_length=2000)
    tags: tuple[str, ...] = Field(default=(), max_length=20)
    rounds: int = Field(default=0, ge=0, le=1_000_000)
    sites: tuple[str, ...] = Field(default=(), max_length=NAMED)
    site_count: int = Field(default=0, ge=0)
