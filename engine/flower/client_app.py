"""A Murmur task as a Flower `ClientApp`: trained by Murmur's engine, in Flower's runtimes and with its strategies."""

import secrets
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Literal

from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_apps import TRAIN_SETTINGS, USUAL_NAMES
from murmur.protocol.flower_messages import WEIGHT_KEY
from murmur.protocol.recipes.training import Train
from murmur.protocol.system.flower import telemetry_off
from murmur.protocol.tensors import Layout, write_file

from ..task.job import Job
from ..task.task import Task, is_task

if TYPE_CHECKING:
    from flwr.app import ArrayRecord, Context, Message
    from flwr.clientapp import ClientApp

# Flower's name of a setting -> Murmur's name in [train]
SETTING_NAMES = {name: setting for setting in TRAIN_SETTINGS for name in USUAL_NAMES[setting]}


def flower_app(
    task: "Task | Callable[[Context], Task]",
    *,
    train: Train | Mapping[str, Any] | None = None,
    metrics: Sequence[str] = ("loss", "accuracy"),
    seed: int = 0,
) -> "ClientApp":
    """Return a Flower ClientApp that trains and evaluates a task with Murmur's engine.

    Start the ServerApp with `ArrayRecord(task.model().state_dict())`.

    Args:
        task: A task, or a function that gets Flower's Context and returns one.
        train: Settings as in a recipe's [train]. The run_config and messages override lr (or learning-rate),
            local-epochs and batch-size; proximal-mu adds FedProx's term.
        metrics: The task's metrics that `evaluate` reports in addition to the loss.
        seed: For all random choices, together with the round and the node.
    """
    telemetry_off()
    from flwr.clientapp import ClientApp

    app = ClientApp()
    settings = train if isinstance(train, Train) else Train(**(train or {}))
    node = _Node(task, settings, tuple(metrics), seed)
    app.train()(node.train)
    app.evaluate()(node.evaluate)
    return app


class _Node:
    """The state of one Flower process: the model, which is created once."""

    def __init__(self, task: Any, train: Train, metrics: tuple[str, ...], seed: int) -> None:
        from ..session import Session

        self._task = task
        self._train = train
        self._metrics = metrics
        self._seed = seed
        self._session = Session(enforce=True)
        self._layout = Layout(())

    def train(self, message: Message, context: Context) -> Message:
        return self._handle("train", message, context)

    def evaluate(self, message: Message, context: Context) -> Message:
        return self._handle("evaluate", message, context)

    def _handle(self, kind: Literal["train", "evaluate"], message: Message, context: Context) -> Message:
        """Run Murmur's engine on the model in one of Flower's messages, and return the reply.

        The reply has the mean of each metric and the number of examples. After training, it has the trained arrays,
        and the training loss as its only metric.
        """
        from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict

        from ..training.loop import run_job

        task = self._task if is_task(self._task) else self._task(context)
        arrays: ArrayRecord = next(iter(message.content.array_records.values()))
        config: dict[str, Any] = {}
        for record in message.content.config_records.values():
            config |= record

        # The engine reads its model from a file.
        with TemporaryDirectory(prefix="murmur-flower-") as folder:
            job = Job(
                id="flower",
                kind=kind,
                model=Path(folder, "model"),
                update=Path(folder, "update"),
                train=self._train_settings(context.run_config | config),
                mu=float(config.get("proximal-mu", 0.0)),
                metrics=self._metrics,
                seed=self._seed,
                round=int(config.get("server-round", 1)),
                client=str(context.node_config.get("partition-id", context.node_id)),
                secret=secrets.token_hex(32),  # Flower does not repeat a job
            )
            self._write_model(task, arrays, job.model)
            result = run_job(task, job, session=self._session)

        means = {name: total / count for name, (total, count) in result.metrics.items() if count}
        content = RecordDict()
        if kind == "train":
            means = {name: mean for name, mean in means.items() if name == "train_loss"}
            state = self._session.module.state_dict()
            content["arrays"] = ArrayRecord({name: state[name] for name in arrays})
        # WEIGHT_KEY is "num-examples", by which Flower's strategies weight the reply.
        content["metrics"] = MetricRecord({**means, WEIGHT_KEY: result.examples})
        return Message(content, reply_to=message)

    def _train_settings(self, config: Mapping[str, Any]) -> Train:
        """Return the training settings, with those that Flower's config has replaced by its values."""
        overrides = {setting: config[key] for key, setting in SETTING_NAMES.items() if key in config}
        return self._train.model_validate(self._train.model_dump() | overrides)

    def _write_model(self, task: Task, arrays: ArrayRecord, path: Path) -> None:
        """Write a message's arrays as a file of the task's model. Raises OperatorError if one is missing."""
        if not self._layout.tensors:
            from ..model.files import build_model, layout_of

            self._layout = layout_of(build_model(task))

        names = [tensor.name for tensor in self._layout.tensors]
        if missing := [name for name in names if name not in arrays]:
            raise OperatorError(f"the message's arrays lack {missing[0]!r} of the task's model: start from its own")
        write_file(path, {name: arrays[name].numpy() for name in names}, self._layout)
