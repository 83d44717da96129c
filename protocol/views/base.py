"""The base classes of the views."""

from typing import Any

from pydantic import BaseModel, ConfigDict

from ..reasons import Reason, as_reason


class View(BaseModel):
    """Base class of the views, which are immutable."""

    model_config = ConfigDict(frozen=True)


class Explained(View):
    """A view with a reason.

    Attributes:
        reason: The reason's English text.
        reason_data: Its code and values; None if it is not in the table of reasons.
    """

    reason: str = ""
    reason_data: dict[str, Any] | None = None

    @property
    def why(self) -> Reason:
        """The reason with its code and values."""
        return as_reason(self.reason, self.reason_data)
