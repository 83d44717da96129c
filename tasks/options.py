"""The options of a built-in task: those of the site, and those of the recipe's [model] table."""

from __future__ import annotations

import hashlib
import importlib
from typing import Any, ClassVar, TypeVar

import torch
from pydantic import BaseModel, ConfigDict, ValidationError
from torch import nn

from murmur.protocol.encoding import canonical_json
from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import mistakes

M = TypeVar("M", bound=nn.Module)


class Options(BaseModel):
    """A task whose fields are its options. All need defaults: a site has no recipe at first, and the lead no data."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)
    shared_options: ClassVar[tuple[str, ...]] = ()

    def __init__(self, **options: Any) -> None:
        try:
            super().__init__(**options)
        except ValidationError as error:
            raise OperatorError("the task's options: " + "; ".join(map(str, mistakes(error, type(self))))) from None

    def agreed(self) -> dict[str, Any]:
        """Return the options that all sites must agree on, as JSON values."""
        return self.model_dump(mode="json", include=set(self.shared_options))

    def stamped(self, module: M) -> M:
        """Add the hash of `agreed()` to a module as a frozen tensor, so that its versions need the same options."""
        digest = hashlib.sha256(canonical_json(self.agreed())).digest()
        module.register_parameter("terms", nn.Parameter(torch.tensor([*digest]).float(), requires_grad=False))
        return module


def library(name: str) -> Any:
    """Import an optional library; raises OperatorError if it is not installed."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        raise OperatorError(f"this task needs {error.name}: pip install {error.name}").without_data() from None
