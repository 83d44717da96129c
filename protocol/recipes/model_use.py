"""How a script calls its model, for the model's card. `engine.script.inside.model_use` finds it out."""

from typing import Annotated, Literal

from pydantic import Field

from .base import Section

MAX_CODE_CHARS = 8000
MAX_NAMES = 1000
Text = Annotated[str, Field(max_length=200)]


class ModelInput(Section):
    """An argument of the model. Its `name` is empty unless it is a keyword, and None in its `shape` is any size."""

    name: Text = ""
    shape: tuple[int | None, ...] = Field(max_length=10)
    dtype: str = Field(pattern=r"^\w{1,20}$")


class ModelUse(Section):
    """The way from a raw row to a prediction.

    Attributes:
        estimators: The shared estimators that turn raw rows into the model's input, in their order.
        mean_and_sd: Or else the two shared values that do.
        raw_form: What the first of these gets. It is "unknown" if no shared values give the script's inputs.
        columns: The names of a raw row's values, or else of the input's.
        outputs: The shape of the model's output, without the batch.
        activation: What turns an output into probabilities, by the script's loss.
        classes: The names of the outputs, if the data set has them.
        shared_classes: Or else the shared value that has them.
    """

    inputs: tuple[ModelInput, ...] = Field(min_length=1, max_length=20)
    estimators: tuple[Text, ...] = Field(default=(), max_length=20)
    mean_and_sd: tuple[Text, Text] | None = None
    raw_form: Literal["unknown", "frame", "array", "texts"] = "unknown"
    columns: tuple[Text, ...] = Field(default=(), max_length=MAX_NAMES)
    outputs: tuple[int | None, ...] = Field(default=(), max_length=10)
    activation: Literal["", "softmax", "sigmoid"] = ""
    classes: tuple[Text, ...] = Field(default=(), max_length=MAX_NAMES)
    shared_classes: Text = ""
