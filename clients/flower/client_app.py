"""A Murmur task as a Flower `ClientApp`: trained by Murmur's engine, in Flower's runtimes and with its strategies."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Literal

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Train
from murmur.protocol.system.flower import telemetry_off
from murmur.protocol.tensors import Layout, write_file

from ..job import Job
from ..task import Task, is_task
from .reply import WEIGHT

if TYPE_CHECKING:
    from flwr.app import ArrayRecord, Context, Message
    from flwr.clientapp import ClientApp

# Flower's names by Murmur's
KEYS = {"lr": "lr", "learning-rate": "lr", "local-epochs": "epochs", "batch-size": "batch_size"}


def flower_app(
    task: Task | Callable[[Context], Task],
    *,
    train: Train | Mapping[str, Any] | None = None,
    metrics: Sequence[str] = ("loss", "accuracy"),
    seed: int = 0,
) -> ClientApp:
    """A Flower ClientApp that trains and evaluates a task with Murmur's engine.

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
    node = _Node(task, train if isinstance(train, Train) else Train(**(train or {})), tuple(metrics), seed)
    app.train()(node.train)
    app.evaluate()(node.evaluate)
    return app


class _Node:
    """State of one Flower process: the model, which is created once."""

    def __init__(self, task: Any, train: Train, metrics: tuple[str, ...], seed: int) -> None:
        from ..engine.session import Session

        self._task = task
        self._train = train
        self._metrics = metrics
        self._seed = seed
        self._session = Session(enforce=True)
        self._layout = Layout(())

    def train(self, message: Message, context: Context) -> Message:
        return self._answer("train", message, context)

    def evaluate(self, message: Message, context: Context) -> Message:
        return self._answer("evaluate", message, context)

    def _answer(self, kind: Literal["train", "evaluate"], message: Message, context: Context) -> Message:
        from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict

        from ..engine.loop import run_job

        task = self._task if is_task(self._task) else self._task(context)
        arrays: ArrayRecord = next(iter(message.content.array_records.values()))
        config: dict[str, Any] = {}
        for record in message.content.config_records.values():
            config |= record
        with TemporaryDirectory(prefix="murmur-flower-") as folder:
            job = Job(
                id="flower",
                kind=kind,
                model=Path(folder, "model"),
                update=Path(folder, "update"),
                train=self._settings(context.run_config | config),
                mu=float(config.get("proximal-mu", 0.0)),
                metrics=self._metrics,
                seed=self._seed,
                round=int(config.get("server-round", 1)),
                client=str(context.node_config.get("partition-id", context.node_id)),
            )
            self._write(task, arrays, job.model)
            result = run_job(task, job, session=self._session)
        means = {name: total / count for name, (total, count) in result.metrics.items() if count}
        content = RecordDict()
        if kind == "train":
            means = {name: mean for name, mean in means.items() if name == "train_loss"}
            state = self._session.module.state_dict()
            content["arrays"] = ArrayRecord({name: state[name] for name in arrays})
        content["metrics"] = MetricRecord({**means, WEIGHT: result.examples})
        return Message(content, reply_to=message)

    def _settings(self, config: Mapping[str, Any]) -> Train:
        return self._train.model_validate(
            self._train.model_dump() | {ours: config[theirs] for theirs, ours in KEYS.items() if theirs in config}
        )

    def _write(self, task: Task, arrays: ArrayRecord, path: Path) -> None:
        if not self._layout.tensors:
            from ..engine.state import built, layout_of

            self._layout = layout_of(built(task))
        if missing := [t.name for t in self._layout.tensors if t.name not in arrays]:
            raise OperatorError(f"the message's arrays lack {missing[0]!r} of the task's model: start from its own")
        write_file(path, {t.name: arrays[t.name].numpy() for t in self._layout.tensors}, self._layout)
