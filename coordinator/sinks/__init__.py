"""Exports the event log: to files, TensorBoard, MLflow, a webhook. A failing sink never affects a run.

[[coordinator.sinks]]
kind = "mlflow"
url = "http://mlflow.example:5000"
"""

from .following import Follower, Pull, Sink, Source, send_events
from .opening import open_sink
from .settings import SinkSettings

__all__ = ["Follower", "Pull", "Sink", "SinkSettings", "Source", "open_sink", "send_events"]
