"""Opens the sink that settings describe, and imports its library only then."""

from .following import Sink
from .settings import CsvSettings, JsonlSettings, MlflowSettings, SinkSettings, TensorboardSettings, WebhookSettings


def open_sink(settings: SinkSettings) -> Sink:
    """Return the sink that the settings describe.

    Raises:
        OperatorError: A package is missing, or a file can't be written.
    """
    match settings:
        case CsvSettings(path=path):
            from .files import CsvSink

            return CsvSink(path)
        case JsonlSettings(path=path):
            from .files import JsonlSink

            return JsonlSink(path)
        case TensorboardSettings(path=path):
            from .tensorboard import TensorboardSink

            return TensorboardSink(path)
        case MlflowSettings():
            from .mlflow import MlflowSink

            return MlflowSink(settings)
        case WebhookSettings():
            from .webhook import WebhookSink

            return WebhookSink(settings)
