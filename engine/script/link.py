"""The messages between the engine and a script's process: plain values, tensors and errors, without pickle."""

import builtins
import json
from collections.abc import Sequence
from dataclasses import astuple, dataclass, field, replace
from multiprocessing.connection import Connection
from pathlib import Path
from traceback import FrameSummary
from typing import Any, NamedTuple

import numpy as np
import torch

from murmur.aggregation.algorithm.files import DTYPE_NAMES, TORCH_DTYPES
from murmur.protocol.arguments import Value
from murmur.protocol.errors import MurmurError, OperatorError, from_problem
from murmur.protocol.metrics import Totals
from murmur.protocol.reasons import to_json
from murmur.protocol.recipes.pace import Pace
from murmur.protocol.row_hashes import Rows
from murmur.protocol.training_settings import Observed

from ..compute.devices import CPU
from ..compute.raw_bytes import raw_bytes
from ..data.loader_state import pack_state, unpack_state
from ..shared.summands import NO_HISTORY, History
from ..task.error_text import frames_of, public_text
from ..task.loader_errors import ORIGINAL, LoaderError, loader_error
from ..task_share import Share
from .shared_start import SharedStart

MAX_NUMBERS = 1_000_000  # that are read from a loop's iterator, which may be endless


class LengthPlaces(NamedTuple):
    """Where a script reads the length of its training loader before its loop.

    Attributes:
        are_common: Whether all its processes do, so that they can wait for the count there.
    """

    places: Sequence[str] = ()
    are_common: bool = True


class LoopUse(NamedTuple):
    """What a trial has seen in the first steps of a script's loop.

    Attributes:
        meaning: That of the model's outputs, as in `output_meaning`; "" if test data can't be measured.
        network: The name of the module that the loop calls.
        keywords: The names of that call's arguments.
        problem_type: What a model of transformers has found out from its labels.
    """

    meaning: str = ""
    network: str = ""
    keywords: tuple[str, ...] = ()
    problem_type: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class Command:
    """How a script is started.

    Attributes:
        expected: The values that its parser must find among the `arguments`, by name.
        overrides: The same for the values that its configuration must have.
        folder: Where it runs; None for the current folder.
        share: The part of its training data that it gets; None for all.
        left_out: By split, the places of the rows that it does without. Training rows count within that part.
        plan: Where it has the data that is divided, as an earlier start has found; None to guess.
        length_places: As an earlier start has found them.
        cache: The site's folder in which those are kept for later runs, if any.
        as_torchrun: Whether it needs torchrun's environment variables, also in a single process.
        shows_output: Whether what it prints is passed on.
        max_examples: Ends each pass over a loader after these; 0 for no limit.
        is_rehearsal: Whether its model is not the run's, so that it must replace no checkpoint, and never ends.
        values: Those of `murmur.shared`; None if they come from its own data.
        gpu: The number of its GPU; None for that of the engine's process, if it has one.
        code: The hash that its files must have whenever it starts, if any.
        min_people: The site's smallest group, if further values are computed with the other sites; otherwise 0.
        history: What the sums for these values have to respect.
        compares_weights: Whether its first weights should equal those of other sites.
        pace: What decides the length of its epochs; None unless the run repeats its data.
        waits_for_count: Whether it pauses when it needs that length, because the sites have yet to count.
        extension: The rounds of a run that has begun, and the epochs of each. The script may have fewer epochs.
        use: As an earlier start has found it.
        shared_start: That of the script's other shares in a simulation, if any.
        divides_at_once: Whether such a share is taken with its loader, because the script can't be copied later.
        hidden_files: The checkpoints that those shares have saved.
        watches_memory: Whether it is stopped before it takes the last of the machine's memory.
        copies: The file that it reads instead of each of these, because an old model was trained with that.
    """

    file: Path
    arguments: tuple[str, ...]
    expected: dict[str, Value] = field(default_factory=dict[str, Value])
    overrides: dict[str, Value] = field(default_factory=dict[str, Value])
    folder: Path | None = None
    share: Share | None = None
    left_out: dict[str, tuple[int, ...]] = field(default_factory=dict[str, tuple[int, ...]])
    plan: tuple[Any, ...] | None = None
    length_places: LengthPlaces = field(default_factory=LengthPlaces)
    cache: Path | None = None
    as_torchrun: bool = False
    shows_output: bool = False
    max_examples: int = 0
    is_rehearsal: bool = False
    values: str | None = None
    gpu: int | None = None
    code: str = ""
    min_people: int = 0
    history: History = field(default=NO_HISTORY, repr=False)
    compares_weights: bool = False
    pace: Pace | None = None
    waits_for_count: bool = False
    extension: tuple[int, int] | None = None
    use: LoopUse | None = None
    copies: dict[str, str] = field(default_factory=dict[str, str])
    shared_start: SharedStart | None = field(default=None, compare=False)
    divides_at_once: bool = field(default=False, compare=False)
    hidden_files: frozenset[str] = field(default=frozenset[str](), compare=False)
    watches_memory: bool = field(default=False, compare=False)

    @property
    def has_part(self) -> bool:
        """Whether it trains on only some of its training rows."""
        return self.share is not None or "train" in self.left_out

    @property
    def until_division(self) -> Command:
        """This command without what a fork of a `SharedStart` can still change."""
        share = self.share and self.share._replace(place=0)
        values = self.values or None  # a script that has got none calls `murmur.shared` nowhere
        return replace(self, share=share, values=values, pace=None, use=None, extension=None)


@dataclass(slots=True)
class Seen:
    """What a script's newest start has loaded and trained with, also if it has failed or ended. See `Result`."""

    files: dict[str, str] = field(default_factory=dict[str, str])
    settings: Observed = field(default_factory=Observed)
    libraries: dict[str, str] = field(default_factory=dict[str, str])


class SecondLoop(OperatorError):
    """A script has a second loop, which no round would train. So the run's model is not what its user expects."""

    code = "second_loop"


class AtCount(NamedTuple):
    """What a script says when it needs the length of its epochs, before the sites have counted."""

    examples: int


class AtLoop(NamedTuple):
    """What a script says when it has reached its loop.

    Attributes:
        length: The number of its epochs or steps.
        numberings: Each `Numbering` as JSON.
        measures: Whether it has a function or test data for measuring a shared model.
        has_common_test: Whether all shares of its data measure a model alike; None if only their results can show.
        traits: The other fields of its `OwnLoop`.
        is_idle: Whether it has no DDP, and this is not the site's first process.
        plan: Where it has its training data.
        length_places: The fields of its `LengthPlaces`.
        fits_plan: Whether this start has divided that data in time, and has read its true length.
        has_other_draws: As in `FirstWeights`.
        arguments: As in `ParsedArguments`.
    """

    length: int
    unit: str
    examples: int
    test_examples: int
    classes: tuple[str, ...]
    columns: tuple[str, ...]
    numberings: tuple[str, ...]
    measures: bool
    has_evaluate: bool
    has_common_test: bool | None
    traits: dict[str, Any]
    is_idle: bool
    plan: tuple[Any, ...] | None
    length_places: tuple[Any, ...]
    fits_plan: bool
    values: str
    has_other_draws: bool
    arguments: dict[str, Value]


class Trained(NamedTuple):
    """What a script says after a round's training, once it has written its update and its state.

    Attributes:
        losses: The number of losses in `mean_loss`.
        passes: How often an epoch has passed over the data in this round.
        effective_steps: As in `LocalOutcome`.
        unsent: The buffers that its update lacks. The engine checks that they have not changed.
        rows: As `Result.round_rows`.
        signals: Those of `SIGNALS` that it has.
        noise: As in `Result`.
    """

    steps: int
    mean_loss: float
    losses: int
    passes: float
    effective_steps: float
    unsent: dict[str, torch.Tensor]
    rows: int
    signals: Totals
    noise: dict[str, Any] | None


def pace_fields(pace: Pace | None) -> tuple[Any, ...] | None:
    return astuple(pace) if pace else None


def rows_as_message(rows: Rows) -> tuple[int, torch.Tensor]:
    return rows.examples, torch.from_numpy(np.frombuffer(rows.content, np.uint8).copy())


def rows_from(message: tuple[int, torch.Tensor]) -> Rows:
    examples, content = message
    return Rows(examples, content.numpy().tobytes())


def pace_from(fields: tuple[Any, ...] | None) -> Pace | None:
    return Pace(*fields) if fields else None


def send(link: Connection, kind: str, content: Any = None) -> None:
    fields, tensors = pack_state(content, "")
    specs = [(name, DTYPE_NAMES[tensor.dtype], tensor.shape) for name, tensor in tensors.items()]
    link.send_bytes(json.dumps([kind, fields, specs]).encode())
    with open(link.fileno(), "wb", closefd=False) as stream:
        for tensor in tensors.values():
            stream.write(raw_bytes(tensor.detach().cpu()).numpy().data)


def receive(link: Connection) -> tuple[str, Any]:
    """Return the kind and the content of the next message. Raises EOFError or OSError if the other side has ended."""
    kind, fields, specs = json.loads(link.recv_bytes())
    tensors = {name: torch.empty(shape, dtype=TORCH_DTYPES[dtype], device=CPU) for name, dtype, shape in specs}
    with open(link.fileno(), "rb", buffering=0, closefd=False) as stream:
        for tensor in tensors.values():
            unread = raw_bytes(tensor).numpy().data
            while unread:
                count = stream.readinto(unread)
                if not count:
                    raise EOFError
                unread = unread[count:]
    return kind, unpack_state(fields, tensors, copies=False)


def describe_error(error: BaseException) -> dict[str, Any]:
    if isinstance(error, MurmurError):
        return {"problem": error.problem() | {"public": to_json(public_text(error))}}
    in_loader = loader_error(error)
    return {
        "classes": [base.__name__ for base in type(error).__mro__],
        "message": str(error),
        "text": in_loader.text if in_loader else f"{type(error).__name__}: {error}".removesuffix(": "),
        "frames": [(frame.filename, frame.lineno, frame.name) for frame in frames_of(error)],
        "file": str(error.filename or "") if isinstance(error, OSError) else "",
        "notes": [*getattr(error, "__notes__", ())],
    }


def rebuild_error(description: dict[str, Any]) -> Exception:
    """Return an error with the name, the message, the frames and the built-in base class of a described one."""
    if "problem" in description:
        return from_problem(description["problem"])

    classes = (getattr(builtins, name, None) for name in description["classes"] if not name.endswith("Group"))
    base = next((found for found in classes if isinstance(found, type) and issubclass(found, Exception)), Exception)
    members = {"__str__": lambda _: description["message"], "__module__": "builtins"}
    error_class: Any = type(description["classes"][0], (base,), members)
    error = error_class.__new__(error_class)  # constructors have different arguments
    error.filename = description["file"] or None
    error.__notes__ = description["notes"]
    setattr(
        error, ORIGINAL, LoaderError([FrameSummary(*frame) for frame in description["frames"]], description["text"])
    )
    return error
