"""The settings of sinks."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

from murmur.protocol.system.delivery import Webhook


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class CsvSettings(_Section):
    """One line per metric value: time, run, version, name, value."""

    kind: Literal["csv"]
    path: Path = Field(description="file that grows")


class JsonlSettings(_Section):
    """All events unchanged, one JSON object per line."""

    kind: Literal["jsonl"]
    path: Path = Field(description="file that grows")


class TensorboardSettings(_Section):
    """Metrics by version and the recipe as text, with a folder per run."""

    kind: Literal["tensorboard"]
    path: Path = Field(description="log folder; `tensorboard --logdir` shows it")


class MlflowSettings(_Section):
    """A run in an MLflow experiment for each run, with parameters, metrics and the final model."""

    kind: Literal["mlflow"]
    url: str = Field(pattern=r"^https?://", description="of the tracking server")
    experiment: str = Field(default="murmur", min_length=1)
    token: str = Field(default="", description="bearer token, where the server asks for one")
    models: bool = Field(default=True, description="upload the final model of a finished run, and register it")


class WebhookSettings(Webhook):
    """Alerts, as a JSON object with `text` or as plain text."""

    kind: Literal["webhook"]
    level: Literal["bad", "warn", "all"] = Field(default="warn", description="failures; also warnings; every event")


SinkSettings = Annotated[
    CsvSettings | JsonlSettings | TensorboardSettings | MlflowSettings | WebhookSettings, Field(discriminator="kind")
]
