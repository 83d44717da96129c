"""Jobs of a trainer and their results, as plain data without torch."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from murmur.protocol.errors import MurmurError, NotAllowed
from murmur.protocol.messages import Device
from murmur.protocol.methods import METHODS, Algorithm, Method
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.timetable import Place, Timetable
from murmur.protocol.recipes.training import Parallel, Train
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.training_settings import Observed

from .check_result import CheckResult

if TYPE_CHECKING:  # imports numpy, which the agent avoids until it has work
    from murmur.protocol.algorithms import CustomAlgorithm

HeldUpdate = Mapping[str, Any]  # an update's tensors by name, as flat numpy arrays in the order of its file
Update = Path | HeldUpdate
LeftOut = Mapping[str, tuple[int, ...]]  # by split, the places of rows
# Besides the model:
INPUT_FILES = ("own", "controls", "predictions", "trained_rows", "trained_rows_against", "expected_rows")
_OPTIONAL_PATHS = ("checkpoint", *INPUT_FILES)


class Cancelled(MurmurError):
    """The job was cancelled by its own side; nothing was written, and the ranks wait for the next job."""

    code = "cancelled"
    status = 409
    title = "The job was cancelled"


def _parse_custom_algorithm(values: Mapping[str, Any]) -> CustomAlgorithm:
    from murmur.protocol.algorithms import CustomAlgorithm

    return CustomAlgorithm.model_validate(values)


@dataclass(frozen=True, kw_only=True, slots=True)
class Job:
    """One client's work on one version: evaluate it, and train from it unless `kind` says otherwise.

    Attributes:
        id: Identifies the job in the messages between agent and ranks.
        kind: "train" evaluates and trains, and "evaluate" only evaluates. "inspect" does neither and returns the number
            of training examples. "create" writes the task's initial model for the seed to `update`, without asking the
            task for data. "count" returns the number of training examples before the run has a model.
        model: The safetensors file of the round's version.
        update: Where to write the difference between the trained model and the version.
        train: The recipe's training settings.
        mu: The strength of the proximal term.
        metrics: The names of the metrics for the split "test". The task computes all except `loss`.
        seed: With `round` and `client`, determines the engine's random choices, so the same job gives the same result.
        round: The round's number.
        client: The client's name.
        checkpoint: The folder for checkpoints, which is read at the start.
        checkpoint_s: The interval between checkpoints; 0 for none.
        digest: A hash of everything that affects the result, so that only the same job resumes from a checkpoint.
        dp: Differential privacy. Mode "local" uses DP-SGD; batches and noise are then secret, and no two trainings are
            the same.
        expected: The number of training examples charged to the site's ledger, or 0. Any other number is refused.
        spent: The `PrivacyEvent`s of the run's earlier trainings in that ledger, as JSON.
        parallel: How the processes share the work. Their number was already applied when they were started.
        own: The file with the client's local state from its last round, if any.
        algorithm: The local algorithm.
        controls: The file with the mean gradient of all sites, if the method has one; None in round 1.
        is_masked: Whether the result goes into a masked sum.
        train_s: A time limit for training, or 0. After it and at least one step, the current model is sent.
        rounds: The run's number of rounds.
        timetable: How they map to epochs. Before round 1, it is what the coordinator expects.
        pooled_examples: Those that the sites of `auto` have counted; 0 if they have not.
        run_lr: The recipe's learning rate, if a schedule over rounds has changed it to `train.lr`; otherwise 0.
        round_lr: The assignment's `train.lr`, once a task's own rate may have replaced it; otherwise 0.
        custom: The run's custom algorithm, if it runs at sites.
        code: That algorithm's object, or the path of the site's file for it.
        random_only: Whether the model of "create" may only leave the site if the other sites have the same.
        may_compare: Whether the sites can compare theirs.
        shared: The values of `murmur.shared` for "create" and "count"; otherwise None.
        may_lack_values: Whether these jobs report missing values instead of failing, because the run can get more.
        summed_columns: For shared values, the site's `EarlierColumns` as JSON.
        run: The run's id, at a real site. The first job of each run loads the task and its data again.
        task_sha256: The recipe's, which selects the offer that an open task runs.
        task_options: The recipe's `code_options`, with which a trainer creates the task.
        only_predicts: Whether an evaluation only writes to `update` what its second model predicts.
        predictions: The file of such a job, if that model needs other code than the first.
        min_rows: In a masked training, the fewest rows that may have a step or a round to themselves; otherwise 0.
        run_code: The code that had finished the run, if that has got more rounds since.
        holds_end: Whether a script waits in the final evaluation, because it will end with the run's best version.
        row_key: At a real site, the key of its rows' hashes, in hex.
        min_test_rows: With masks, the fewest test rows by which two runs' metrics may differ; otherwise 0.
        left_out: By split, the places of the rows that the run does without.
        row_digests: Those of each split's other rows, or None for any rows. If the job finds different ones, it lists
            them instead of working. Without these, it doesn't look.
        expected_rows: The file with these rows, if the job has just listed them all.
        trained_rows: In an evaluation, the file with the rows that have trained its model at this site.
        trained_rows_against: The same for its second model.
        disclosure: For evaluations, scans and analyses, the policy's limits, and what the site lets results reveal.
        secret: At a real site, 64 hex digits that replace `seed` for code that trains by itself. The same job has the
            same secret, and no other job has.
    """

    id: str
    kind: Literal["train", "evaluate", "inspect", "create", "count"]
    model: Path
    update: Path
    train: Train
    mu: float
    metrics: tuple[str, ...]
    seed: int
    round: int
    client: str
    checkpoint: Path | None = None
    checkpoint_s: float = 0.0
    digest: str = ""
    dp: Dp = field(default_factory=Dp)
    expected: int = 0
    spent: tuple[dict[str, Any], ...] = ()
    parallel: Parallel = field(default_factory=Parallel)
    own: Path | None = None
    algorithm: Algorithm = "plain"
    controls: Path | None = None
    is_masked: bool = False
    train_s: float = 0.0
    rounds: int = 0
    timetable: Timetable = field(default_factory=Timetable)
    pooled_examples: int = 0
    run_lr: float = 0.0
    round_lr: float = 0.0
    custom: "CustomAlgorithm | None" = None
    code: Any = None
    random_only: bool = True
    may_compare: bool = False
    shared: str | None = field(default=None, repr=False)
    may_lack_values: bool = False
    summed_columns: str = field(default="", repr=False)
    run: str = ""
    task_sha256: str = ""
    task_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    only_predicts: bool = False
    predictions: Path | None = None
    min_rows: int = 0
    run_code: str = ""
    holds_end: bool = False
    row_key: str = field(default="", repr=False)
    min_test_rows: int = 0
    left_out: LeftOut = field(default_factory=dict[str, tuple[int, ...]])
    row_digests: Mapping[str, str | None] | None = None
    expected_rows: Path | None = None
    trained_rows: Path | None = None
    trained_rows_against: Path | None = None
    disclosure: Mapping[str, int] = field(default_factory=dict[str, int])
    secret: str = field(default="", repr=False)

    @property
    def only_ends(self) -> bool:
        """Whether it only gives a script the version to end with, after the final evaluation."""
        return self.kind == "evaluate" and not self.metrics

    @property
    def method(self) -> Method:
        return METHODS[self.algorithm]

    @property
    def rounds_per_epoch(self) -> int:
        return self.timetable.rounds_per_epoch

    @property
    def place(self) -> Place:
        return self.timetable.place(self.round)

    @property
    def prepares(self) -> bool:
        """Whether it precedes round 1, and has no version to read."""
        return self.kind in ("create", "count")

    @property
    def run_kind(self) -> RunKind:
        """What the run is for."""
        return RunKind.of(self.custom.name) if self.custom else RunKind.TRAINING

    @property
    def own_after(self) -> Path:
        """Where to write the client's new local state."""
        return self.update.with_name("own")

    def require_comparison(self) -> None:
        """Raise NotAllowed unless the sites can compare their first models."""
        if not self.may_compare:
            raise NotAllowed(
                "a first model may contain data, and too few sites can compare theirs. Start the run with --task, "
                "--offer or --init, or ask the site to set create_models = true in its policy"
            ).without_data()

    def with_absolute_paths(self) -> Job:
        """Return the job for a process with another working directory."""
        paths = {name: getattr(self, name) for name in ("model", "update", *_OPTIONAL_PATHS)}
        return replace(self, **{name: path.absolute() for name, path in paths.items() if path})

    def to_json(self) -> dict[str, Any]:
        """Return the job as a value that `json.dumps` takes and `from_json` reads."""
        values = {name: getattr(self, name) for name in self.__slots__}
        optional_paths = {name: str(values[name]) if values[name] else None for name in _OPTIONAL_PATHS}
        paths = {"model": str(self.model), "update": str(self.update), **optional_paths}
        sections = {
            "train": self.train.model_dump(),
            "timetable": self.timetable.model_dump(),
            "dp": self.dp.model_dump(),
            "parallel": self.parallel.model_dump(),
            "custom": self.custom.model_dump() if self.custom else None,
        }
        return values | paths | sections

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Job:
        """Rebuild a job from the result of `to_json`."""
        parsed: dict[str, Any] = {
            "model": Path(values["model"]),
            "update": Path(values["update"]),
            **{name: Path(values[name]) if values.get(name) else None for name in _OPTIONAL_PATHS},
            "train": Train.model_validate(values["train"]),
            "timetable": Timetable.model_validate(values["timetable"]),
            "dp": Dp.model_validate(values["dp"]),
            "parallel": Parallel.model_validate(values["parallel"]),
            "metrics": tuple(values["metrics"]),
            "spent": tuple(values.get("spent", ())),
            "left_out": {split: tuple(places) for split, places in values.get("left_out", {}).items()},
            "custom": _parse_custom_algorithm(values["custom"]) if values.get("custom") else None,
        }
        return cls(**{**values, **parsed})


@dataclass(frozen=True, kw_only=True, slots=True)
class Result:
    """The result of a job.

    Attributes:
        update: The file that was written, or None if the job only evaluated.
        examples: The number of training examples, or of test examples if the job only evaluated. Each counts once for
            any number of epochs.
        steps: The number of optimizer steps, without those that fp16 skipped.
        metrics: The (sum, count) of each metric of the incoming model on "test", and of `train_loss` during training.
        seconds: How long the job took.
        effective_steps: The steps that the server needs for FedNova or SCAFFOLD; 0 for other methods.
        only_measured: Whether the site has no training data, so that its update is zero and has no weight.
        scores: The site's own results of an evaluation, as JSON. They stay at the site.
        contents: What an update for `murmur.shared` has, in words, for the site's record.
        rows: In a masked round, the `RowSketch` of the data behind the update, as JSON. It stays at the site.
        summed_columns: The job's with the new ones, once the shared values are complete.
        has_other_rows: Whether the job has done nothing but list in `update` the rows that it has found.
        round_rows: About how many rows its steps have had, also repeated ones; 0 if that is unknown.
        noise: The `PrivacyEvent` of a script that has trained with Opacus, as JSON.
        known_test_rows: The test examples that an evaluation has left out, because they have trained a model.
        may_know_test_rows: Whether the site can't tell if there are others.
        task_report: With a first model, the task's `TaskReport` as JSON, with what its code states.
        whole_report: The same with all that it computes. A part only leaves the site if all sites have the same.
        needs_comparison: Whether that holds for the first model too.
        lacks_values: Whether there is no first model, because the code needs further shared values.
        code: The task's code as the trainer loaded it, as in `task_code`; empty if it has no file.
        arguments: The values that argparse has given a script; None if no script has reached its loop.
        files: The text of each module and settings file that a script has loaded, by its path from the script's folder.
        settings: Those of its optimizers, and its batch size, once it has trained.
        libraries: Then also the versions of the main ones that it has imported.
        findings: What the trainer has found out about the task so far. They stay at the site.
        has_paused_script: Whether a script waits for the next round. To end it would cost its start and an epoch.
        script_peak_bytes: The most memory that the script's process has taken, if there is one.
        held_update: The update in memory instead of in a file. Only simulated clients that train together have it.
    """

    update: Path | None
    examples: int
    steps: int
    metrics: dict[str, tuple[float, float]]
    seconds: float
    effective_steps: float = 0.0
    only_measured: bool = False
    scores: str = ""
    contents: str = ""
    rows: str = ""
    summed_columns: str | None = field(default=None, repr=False)
    has_other_rows: bool = False
    round_rows: int = 0
    noise: dict[str, Any] | None = None
    known_test_rows: int = 0
    may_know_test_rows: bool = False
    task_report: str = ""
    whole_report: str = ""
    needs_comparison: bool = False
    lacks_values: bool = False
    code: str = ""
    arguments: dict[str, int | float | str] | None = None
    files: dict[str, str] = field(default_factory=dict[str, str], repr=False)
    settings: Observed = field(default_factory=Observed)
    libraries: dict[str, str] = field(default_factory=dict[str, str])
    findings: tuple[CheckResult, ...] = ()
    has_paused_script: bool = False
    script_peak_bytes: int = 0
    held_update: HeldUpdate | None = None

    @property
    def any_update(self) -> Update | None:
        """The update, wherever it is; None if the job only evaluated."""
        return self.update or self.held_update

    def to_json(self) -> dict[str, Any]:
        values = asdict(self) | {"update": str(self.update) if self.update else None}
        del values["held_update"]  # it never leaves its process
        return values

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Result:
        update = values["update"]
        parsed: dict[str, Any] = {
            "update": Path(update) if update else None,
            "metrics": {name: (float(total), float(count)) for name, (total, count) in values["metrics"].items()},
            "findings": tuple(map(CheckResult.from_json, values.get("findings", ()))),
        }
        return cls(**{**values, **parsed})


@dataclass(frozen=True, kw_only=True, slots=True)
class RankDevice:
    """The device on which a rank computes.

    Attributes:
        name: torch's name for it, such as "cpu" or "cuda:1".
        gpu: The GPU's product name; empty for the CPU.
        peak_bytes: The most GPU memory that the rank's tensors have taken so far.
    """

    name: str
    gpu: str = ""
    peak_bytes: int = 0


class RankState(NamedTuple):
    """What a rank is doing.

    Attributes:
        is_working: Whether its processes have computed, read or written since its last report.
        place: Its current line, as in "train.py, line 12".
        collectives: How many it has begun with the other ranks, and how many its script has with theirs.
    """

    rank: int
    is_working: bool
    place: str
    collectives: tuple[int, int]


@dataclass(frozen=True, kw_only=True, slots=True)
class JobProgress:
    """A progress report of a running job. One without any step only says that the job works.

    Attributes:
        step: The number of completed batches of evaluation and training.
        steps: The total number of these batches.
        loss: The mean loss per example in this rank's batches since the last report.
        examples_per_s: The speed over all ranks.
        device: Where these steps are computed.
        names: `FoundNames` as JSON, in one report before the training. That report says nothing about progress.
        omitted: `Omitted` as JSON, with exact numbers, in another such report.
        rank_state: `RankState` as JSON, in the reports of a watchdog. Only the trainer reads these.
        waits_at: Where the ranks are, in a trainer's report that one of them waits. It is no progress.
        output: What a script has printed. That is no progress either, and stays at the site.
    """

    step: int
    steps: int
    loss: float
    examples_per_s: float
    device: Device = ""
    names: dict[str, Any] | None = None
    omitted: dict[str, int] | None = None
    rank_state: dict[str, Any] | None = None
    waits_at: str = ""
    output: str = field(default="", repr=False)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> JobProgress:
        return cls(**values)
