"""A Flower `ClientApp` as a task: one job is one or two messages to it.

    version ── Message("arrays", "config") ── ClientApp ── Message(arrays, metrics) ── update, weight, metrics

flwr is imported when an app is first loaded, with its telemetry off. Only this folder and `protocol/system/flower.py`
use its private names. The app runs in every rank of the trainer with the same message; rank 0's answer counts.
"""

import copy
import json
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_apps import AppRun
from murmur.protocol.flower_messages import FlowerMessages
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.system.flower import HUB, telemetry_off
from murmur.protocol.tensors import Layout, map_file, read_layout

from ..task.check_result import CheckResult, yellow
from ..task.job import Cancelled, Job, JobProgress, Result
from ..task.task import refuse_contract
from .app_globals import restoring_globals
from .mods import has_local_dp_mod, with_ordered_replies
from .project import ServerAppProbe, read_project
from .reply import Totals, read_metrics, read_query_answer, rename_metrics, write_arrays
from .site_consent import accepted_messages
from .state import read_state, write_state
from .steps import watch_steps
from .trees import has_trees, sends_trees, write_trees

if TYPE_CHECKING:
    from flwr.app import ArrayRecord, Context, Message
    from flwr.clientapp import ClientApp
    from torch import Tensor

    from ..compute.ranks import Ranks
    from .settings import AppSettings

log = logging.getLogger(__name__)

QUICKSTART_METRICS = {"loss": "eval_loss", "accuracy": "eval_acc"}  # Murmur's name -> that in Flower's quickstarts


class FlowerTask:
    """A Flower app as a task that runs jobs itself: see `task.Worker`."""

    def __init__(
        self,
        app: "str | ClientApp",
        *,
        initial: str = "",
        node_config: Mapping[str, Any] | None = None,
        run_config: Mapping[str, Any] | None = None,
        config: Mapping[str, Any] | None = None,
        metrics: Mapping[str, str] | None = None,
    ) -> None:
        """Load a Flower app, and check that it can take part.

        Args:
            app: A ClientApp, "package.module:app", "path/to/file.py:app", or an app's folder, whose pyproject.toml
                names the rest.
            initial: The source of a run's initial model, see `first`. By default, the ServerApp in the app's folder.
            node_config: The `node_config` of the app's Context.
            run_config: The `run_config` of the app's Context. Missing values come from the app's pyproject.toml, with
                the changes of the run's recipe.
            config: Values that are added to each message's ConfigRecord. They override the recipe's.
            metrics: Additional names for the app's metrics, as {name in Murmur: name in the app}.

        Raises:
            OperatorError: The app cannot be loaded or cannot take part.
        """
        telemetry_off()
        name = str(app)
        self._server_reference = ""
        self._project_config = dict[str, Any]()
        if isinstance(app, str):
            app, self._server_reference, self._project_config = read_project(app)
        self._source = app
        self._load_app()
        self._check_functions(name)

        self._node_config = dict(node_config or {})
        self._run_config = dict(run_config or {})
        self._config = dict(config or {})
        self._metrics = dict(metrics or {})
        # The probe runs the ServerApp up to its first round, but only when its model or its settings are needed.
        self._server = ServerAppProbe((initial, self._server_reference), self._project_config | self._run_config)

    def _load_app(self) -> None:
        from .imports import load_reference

        client_app = load_reference(self._source) if isinstance(self._source, str) else self._source

        from flwr.clientapp import ClientApp

        from .client_fn import adapt_legacy_app, is_legacy_app

        if not isinstance(client_app, ClientApp):
            raise OperatorError(f"{self._source!r} is a {type(client_app).__name__}, not a flwr.clientapp.ClientApp")
        self.app = client_app
        self.has_local_dp_mod = has_local_dp_mod(client_app)

        # The app's functions are named "kind.action". An app with a client_fn registers none, but has the usual two.
        self._is_legacy = is_legacy_app(client_app)
        if self._is_legacy:
            self._handle_message = adapt_legacy_app(client_app)
            functions = ("train.default", "evaluate.default")
        else:
            self._handle_message = with_ordered_replies(client_app)
            functions = getattr(client_app, "_registered_funcs", ())
        self._functions = tuple(sorted(functions))

    def _check_functions(self, name: str) -> None:
        """Raise OperatorError if the app neither trains nor answers queries, or if it trains in several steps."""
        train_functions = self._functions_of("train")
        query_functions = self._functions_of("query")
        if not train_functions and not query_functions:
            raise OperatorError(f"{name!r} has no train function and no query function, so it can do nothing here")

        has_several_steps = len(train_functions) > 1 or (train_functions and query_functions)
        if "train.default" not in train_functions and has_several_steps:
            steps = ", ".join(train_functions + query_functions)
            raise OperatorError(
                f"{name!r} cannot take part: its ServerApp computes between the steps {steps}, "
                "as in vertical learning. Here, every site trains the whole model with @app.train()"
            )

    def _functions_of(self, kind: str) -> list[str]:
        """Return the names of the app's functions of one kind: "train", "evaluate" or "query"."""
        return [function for function in self._functions if function.startswith(f"{kind}.")]

    @property
    def only_answers(self) -> bool:
        """Whether the app has query functions and does not train."""
        return not self._functions_of("train")

    # The run and its initial model

    def app_run(self, rounds: int | None = None, seed: int = 0) -> AppRun:
        """Return the run that the app's ServerApp would start. `rounds` is their number, if the user has chosen it."""
        run = self._server.describe(rounds, seed, self._arrays_of_client)
        if self.only_answers:
            return AppRun(only_answers=True, messages=run.messages)
        return run

    def recipe_defaults(self) -> dict[str, Any]:
        """Return the app's own training settings, as values of a recipe. `app_run` has all that a run adopts."""
        return {"rounds": 0} if self.only_answers else {"train": self.app_run().train}

    def metric_names(self) -> tuple[str, ...]:
        """Return the names in the app's answer to a query, or in its evaluation of the first model if that works."""
        from ..model.files import seeded_for_first_model

        settings = self._settings_of(None)
        context = self._make_context(None, settings)
        if self.only_answers:
            return tuple(read_query_answer(self._call_app("query", None, context, 0, settings)))
        if "evaluate.default" not in self._functions or not isinstance(self._source, str):
            return ()

        try:
            with seeded_for_first_model(self._server.seed):
                model = {name: tensor.numpy() for name, tensor in self.first()[0].items()}
                if not any(array.size for array in model.values()):  # XGBoost starts without trees
                    return ()
                with restoring_globals(self._source):
                    reply = self._call_app("evaluate", None, context, 0, settings, model)
            _, app_metrics = read_metrics(reply, "evaluate", settings.messages.weight_key)
        except Exception as error:
            log.debug("the app's metrics are not known before its first round", extra={"why": str(error)})
            return ()

        # A metric that has one of Murmur's names is listed under that name only.
        app_name_of = QUICKSTART_METRICS | self._metrics
        under_murmurs_names = rename_metrics(app_metrics, app_name_of)
        replaced_names = {app_name_of[name] for name in under_murmurs_names if name not in app_metrics}
        return tuple(name for name in under_murmurs_names | app_metrics if name not in replaced_names)

    def first(self) -> "tuple[dict[str, Tensor], frozenset[str]]":
        """Return the run's initial tensors by name, and which of them are buffers, from the source in `initial`.

        The source is a ServerApp (the model that it sends in its first round), a torch module, a state dict, an
        ArrayRecord or a list of arrays, or a function that returns one of these. An app that only answers queries has
        no tensors.

        Raises:
            OperatorError: There is no source, or it gives no model that can be averaged.
        """
        from .first_model import first_tensors
        from .imports import load_reference

        if self.only_answers:
            return {}, frozenset()
        # The probe's names are `initial` and then the ServerApp of pyproject.toml; either may be empty.
        source = next(filter(None, self._server.names), "")
        if not source:
            raise OperatorError(
                "a Flower app has no first model: name its ServerApp or model class with --option "
                "initial=package.module:name, or use --init"
            )

        if source == self._server_reference:
            model = self._arrays_of_server_app()
        else:
            with restoring_globals(source):
                model = load_reference(source)
        return first_tensors(model, source, self._arrays_of_server_app, as_list=self._is_legacy)

    def _arrays_of_server_app(self) -> Any:
        """Return the arrays in the ServerApp's first message. Raises OperatorError if there are none.

        The server of an app with a client_fn may have no model of its own. The app's client is then asked for one.
        """
        started = self._server.start_for_model()
        if started is None:
            raise OperatorError(f"{self._server_reference!r} is not a flwr.serverapp.ServerApp")
        if started.arrays is not None:
            return started.arrays
        if self._is_legacy:
            return self._arrays_of_client()

        setting_names = ", ".join(sorted(started.first.config if started.first else ())) or "nothing"
        raise OperatorError(
            f"the ServerApp sends no arrays with its first message, but settings ({setting_names}). Murmur computes "
            "the mean of arrays: a model in another form, such as CatBoost's trees, has none"
        )

    def _arrays_of_client(self) -> ArrayRecord:
        """Ask the client of an app with a client_fn for its model."""
        from .client_fn import first_arrays

        context = self._make_context(None, self._settings_of(None, FlowerMessages()))
        # There is no job yet, so "first" stands in for its id, and the server's node id HUB for the client's.
        return first_arrays(self.app, context, _make_metadata("get_parameters", "first", HUB, server_round=0))

    def with_node(self, **node_config: Any) -> FlowerTask:
        """Return a copy of this task with these values in its node_config. Values that it already has are kept."""
        other = copy.copy(self)
        other._node_config = node_config | self._node_config
        return other

    # Jobs

    def work(
        self, job: Job, ranks: "Ranks", report: Callable[[JobProgress], None] | None, stop: Callable[[], bool] | None
    ) -> Result:
        """Let the app evaluate the job's version, if it can, and train from it if the job asks for that.

        Rank 0 writes the update and the app's state for the next round. Exceptions of the app are passed on. An app
        that only answers queries gets a query instead, and its answer becomes the metrics.

        Args:
            job: The version to work on, and the settings.
            ranks: This process's place among the trainer's processes.
            report: A function that receives the progress.
            stop: A function that says whether to cancel. It is asked at the steps of torch's optimizers. Several ranks
                can't be stopped this way, and are killed instead.

        Raises:
            OperatorError: A Flower app can't do this job, or its reply is not a valid update.
        """
        started_at = monotonic()
        self._check_job(job)
        if self.only_answers:
            return self._answer_query(job, started_at)

        if ranks.world > 1:  # as with torchrun; the process group already exists
            variables = {"RANK": ranks.rank, "LOCAL_RANK": ranks.local, "WORLD_SIZE": ranks.world}
            os.environ.update({name: str(value) for name, value in variables.items()})
        layout = _read_model_layout(job.model)
        settings = self._settings_of(job)
        findings: list[CheckResult] = []
        # The model must be XGBoost's single array of bytes exactly if the run's algorithm is fedxgb.
        if job.kind == "train" and has_trees(layout) != sends_trees(job):
            raise OperatorError('XGBoost apps, and only these, need strategy.name = "fedxgb"')

        with watch_steps(report, stop if ranks.world == 1 else None) as watch:
            # The evaluation measures the version that the previous round has created. In round 1 it comes last, because
            # an app's first call may set up its data, and in Flower that call trains.
            is_first_round = job.kind == "train" and job.round == 1
            if is_first_round:
                examples = 0
                metrics = Totals()
                context = self._make_context(job, settings)
            else:
                examples, metrics, context = self._evaluate(job, layout, settings, findings)

            if job.kind == "train":
                watch.check_in()  # reports progress, and raises Cancelled on request
                examples, train_metrics = self._train(job, layout, settings, context, writes=ranks.rank == 0)
                if is_first_round:
                    _, metrics, _ = self._evaluate(job, layout, settings, findings)
                metrics |= train_metrics
                if ranks.rank == 0:
                    findings += _check_settings(job, settings)

        if ranks.rank == 0 and (context.state or job.own):
            write_state(job.own_after, context.state)

        update = job.update if job.kind == "train" else None
        seconds = monotonic() - started_at
        return Result(
            update=update,
            examples=examples,
            steps=watch.steps,
            metrics=metrics,
            seconds=seconds,
            findings=tuple(findings),
        )

    def _train(
        self, job: Job, layout: Layout, settings: AppSettings, context: Context, *, writes: bool
    ) -> tuple[int, Totals]:
        """Let the app train, write the update if this rank `writes`, and return the examples and the training loss."""
        reply = self._call_app("train", job, context, job.round, settings, map_file(job.model, layout))
        weight_key = settings.messages.weight_key
        examples, app_metrics = read_metrics(reply, "train", weight_key)
        if not examples:
            raise OperatorError(f"the app trained on no example: its {weight_key} is 0")
        if writes:
            write_update = write_trees if sends_trees(job) else write_arrays
            write_update(reply, job, layout)
        return examples, rename_metrics(app_metrics, {TRAIN_LOSS: settings.messages.loss_key})

    def _check_job(self, job: Job) -> None:
        """Raise OperatorError if the job needs Murmur's own training loop, instead of ignoring what it asks for."""
        if any(getattr(holder, "contract", None) is not None for holder in (self, self.app)):
            refuse_contract()
        InputKind.FLOWER.require_training(job.train, job.mu, job.method, job.parallel, job.dp)
        if job.custom and not sends_trees(job):
            algorithm = job.custom.name
            raise OperatorError(
                f"{algorithm} needs Murmur's own training loop, and a Flower app trains by itself: write a Task, or "
                'set strategy.name = "fedavg"'
            )

    def _evaluate(
        self, job: Job, layout: Layout, settings: AppSettings, findings: list[CheckResult]
    ) -> tuple[int, Totals, Context]:
        """Let the app evaluate the job's version, unless it has no evaluate function or the first model is empty.

        As in Flower, a simulation continues if an evaluation fails; `findings` then gets a warning. Any site continues
        without a word for the first model, which Flower never evaluates. Training starts from a fresh context after a
        failure, and after an evaluation that the ServerApp does not ask for.

        Returns:
            The number of examples, the metrics under both the app's and Murmur's names, and the context for training.
        """
        context = self._make_context(job, settings)
        is_first_model = job.kind == "train" and job.round == 1
        if "evaluate.default" not in self._functions:
            return 0, {}, context
        if is_first_model and not any(tensor.numel for tensor in layout.tensors):  # XGBoost starts without trees
            return 0, {}, context

        messages = settings.messages
        is_unasked = is_first_model or (bool(messages.train) and not messages.evaluate)
        try:
            # The job's version is the result of the previous round, so the app gets that round's number.
            reply = self._call_app("evaluate", job, context, job.round - 1, settings, map_file(job.model, layout))
            examples, app_metrics = read_metrics(reply, "evaluate", messages.weight_key)
        except Cancelled:
            raise
        except Exception as error:
            if job.secret and job.metrics and not is_first_model:  # or a sum might hold the metrics of one site alone
                error.add_note("to train without evaluation, set metrics = [] in the recipe")
                raise
            if not is_first_model:
                problem = f"the app could not evaluate the model and continues: {type(error).__name__}: {error}"
                findings.append(yellow("evaluation", problem, ""))
            return 0, {}, self._make_context(job, settings)
        if is_unasked:
            context = self._make_context(job, settings)

        # The task's option `metrics` overrides the app's own names, which override those of the quickstarts.
        metrics = rename_metrics(app_metrics, QUICKSTART_METRICS) | app_metrics
        metrics |= rename_metrics(app_metrics, self._metrics)
        return examples, metrics, context

    def _answer_query(self, job: Job, started_at: float) -> Result:
        """Run a job of an app that only answers queries. The numbers in its answer become the job's metrics."""
        if job.kind == "train":
            raise OperatorError("this Flower app answers queries and trains nothing: set rounds = 0 in the recipe")

        settings = self._settings_of(job)
        reply = self._call_app("query", job, self._make_context(job, settings), 0, settings)
        answers = read_query_answer(reply)
        metrics = answers | rename_metrics(answers, self._metrics)
        if job.metrics and not metrics.keys() & {*job.metrics}:
            names = ", ".join(sorted(metrics))
            raise OperatorError(f"the recipe's metrics name none of the app's answers, which are {names}")
        return Result(update=None, examples=1, steps=0, metrics=metrics, seconds=monotonic() - started_at)

    def _settings_of(self, job: Job | None, messages: FlowerMessages | None = None) -> AppSettings:
        """Return a job's settings. Unless its recipe says what the ServerApp sends, this site's own copy is asked."""
        from .settings import AppSettings

        if job and job.train.flower:
            messages = FlowerMessages.model_validate(job.train.flower)
            if job.secret:  # at a real site
                own_messages = partial(self._server.messages, job.rounds)
                messages = accepted_messages(messages, own_messages, self._config, is_query=self.only_answers)
        return AppSettings(
            job,
            messages or self._server.messages(job.rounds if job else 0),
            project_config=self._project_config,
            site_run_config=self._run_config,
            site_config=self._config,
        )

    def _make_context(self, job: Job | None, settings: AppSettings) -> Context:
        """Return the app's Context for a job, with its state from the last round, or one for a call outside any run."""
        from flwr.app import Context, RecordDict

        state = read_state(job.own) if job and job.own else RecordDict()
        run_id = _derive_id("run", job.seed) if job else HUB
        node_id = _derive_id("node", job.client) if job else HUB + 1
        return Context(run_id, node_id, {**self._node_config}, state, settings.run_config())

    def _call_app(
        self,
        kind: str,
        job: Job | None,
        context: Context,
        server_round: int,
        settings: AppSettings,
        model: Mapping[str, Any] | None = None,
    ) -> Message:
        """Send the app a message as Flower's server would, and return its reply.

        Args:
            kind: "train", "evaluate" or "query".
            job: The job, if the call is part of a run.
            context: The app's Context, whose state the app may change.
            server_round: The round's number as the app sees it.
            settings: The source of the message's settings, which notes those that the app reads.
            model: The arrays by name, if the message is to contain any.

        Raises:
            OperatorError: The app replies with an error, or with something that is not a Message.
        """
        from flwr.app import Array, ArrayRecord, Message, RecordDict

        records: dict[str, Any] = {}
        if model is not None:
            arrays = ArrayRecord()
            for name in sorted(model, key=_array_order):
                arrays[name] = Array(model[name])
            records[settings.messages.arrays_key] = arrays
        records[settings.messages.config_key] = settings.config(kind, server_round)

        message_type = self._message_type(kind)
        metadata = _make_metadata(message_type, job.id if job else "first", context.node_id, server_round)
        make_message: Any = Message  # its public signatures lack `metadata`
        try:
            reply: Any = self._handle_message(make_message(RecordDict(records), metadata=metadata), context)
        except KeyError as error:
            error.add_note("settings that only the app's ServerApp knows can be given with the task's option `config`")
            raise

        if not isinstance(reply, Message):
            raise OperatorError(f"the app's {kind} function gave a {type(reply).__name__}, not a Message")
        if reply.has_error():
            raise OperatorError(f"the app answered {kind} with error {reply.error.code}: {reply.error.reason}")
        return reply

    def _message_type(self, kind: str) -> str:
        """Return the type of the message that reaches the app's function of this kind.

        That is the kind itself if the app has a default function, and otherwise "kind.action": the app's only such
        function, or the one that its ServerApp calls first.
        """
        actions = self._functions_of(kind)
        if f"{kind}.default" in actions:
            return kind
        if len(actions) == 1:
            return actions[0]

        with self._server.started() as started:
            server_choice = started.first.kind if started and started.first else ""
        if server_choice not in actions:
            raise OperatorError(f"the app has several {kind} functions, and its ServerApp names none of {actions}")
        return server_choice


def flower_clients(
    app: str,
    clients: int = 10,
    *,
    initial: str = "",
    node_config: Mapping[str, Any] | None = None,
    run_config: Mapping[str, Any] | None = None,
    config: Mapping[str, Any] | None = None,
    metrics: Mapping[str, str] | None = None,
) -> list[FlowerTask]:
    """Return an app as all clients of a simulation, distinguished by partition-id and num-partitions as in Flower.

    `clients` is their number. The other arguments are those of `FlowerTask`.
    """
    task = FlowerTask(
        app, initial=initial, node_config=node_config, run_config=run_config, config=config, metrics=metrics
    )
    return [task.with_node(**{"partition-id": number, "num-partitions": clients}) for number in range(clients)]


def _check_settings(job: Job, settings: AppSettings) -> Iterator[CheckResult]:
    """Warn about settings that the app has not read in this job."""
    if unread := settings.unread(job.train):
        yield yellow("round", f"the Flower app never reads {', '.join(unread)}", "changing this has no effect")


def _read_model_layout(model: Path) -> Layout:
    """Return the layout of a model's file. Raises OperatorError if Flower's arrays cannot hold one of its tensors."""
    layout = read_layout(model)
    bf16_name = next((tensor.name for tensor in layout.tensors if tensor.dtype == "BF16"), None)
    if bf16_name:
        raise OperatorError(
            f"the run's model has {bf16_name!r} in BF16, which Flower's arrays cannot hold: use F32 or F16"
        )
    return layout


def _make_metadata(message_type: str, job_id: str, node_id: int, server_round: int) -> Any:
    """Return the Metadata of a message from Flower's server (the node HUB) to a node."""
    from flwr.app import DEFAULT_TTL, Metadata

    return Metadata(
        run_id=HUB,
        message_id=f"{job_id}.{message_type}",
        src_node_id=HUB,
        dst_node_id=node_id,
        reply_to_message_id="",
        group_id=str(server_round),
        created_at=time.time(),
        ttl=DEFAULT_TTL,
        message_type=message_type,
    )


def _array_order(name: str) -> tuple[bool, int, str]:
    """Return a sort key that puts numeric names, which the arrays of a list have, first and in numeric order."""
    return (False, int(name), name) if name.isdecimal() else (True, 0, name)


def _derive_id(*parts: int | str) -> int:
    """Derive a 63-bit number from these parts, as an id of one of Flower's runs or nodes."""
    digest = sha256_hex(json.dumps(parts).encode())
    return int(digest[:16], 16) >> 1
