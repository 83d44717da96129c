"""The base class of a recipe's tables, and the types that several of them use."""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

Name = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9_.-]{0,63}$")]
MetricName = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9_.-]{0,63}(:min|:max)?$")]


class Section(BaseModel):
    """A table of a recipe. It is immutable, and unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


def _flatten_lists(options: Any) -> Any:
    """Give each number of a list in optimizer options its own key: betas = [0.9, 0.95] becomes beta1 and beta2."""
    if not isinstance(options, Mapping):
        return options
    flat: dict[Any, Any] = {}
    for name, value in options.items():
        if isinstance(value, list | tuple):
            singular = str(name).removesuffix("s")
            for position, number in enumerate(value, 1):
                flat[f"{singular}{position}"] = number
        else:
            flat[name] = value
    return flat


OptimizerOptions = Annotated[
    dict[str, float | bool],
    BeforeValidator(_flatten_lists, json_schema_input_type=dict[str, float | bool | list[float]]),
]
