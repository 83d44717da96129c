"""Checkpoints of a training. A killed job resumes from them and gives the same result, bit-identical on a CPU.

Each rank writes one file per checkpoint:

    <folder>/<step>.<rank>.<SHA-256>.safetensors

Rank 0's file also has the common state: the parameters and the optimizer's state. If ranks train separately, each file
has its own. If the model is split, each rank's file has its part of the model and of the optimizer's state.

A file gets its name when it is complete on disk, and the name contains its hash. A step is valid once every rank has
its file; then the previous one is deleted. Files contain tensors; the tensor `state` is JSON. Nothing is unpickled, and
files that do not match the job are deleted.

A task's own state and the random numbers of loader processes (`workers`) are not included: such jobs resume, too, but
with other random choices. Random numbers from the global generators of torch, numpy and Python in the rank itself are
bit-identical.
"""

import hashlib
import json
import logging
import os
import random
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic
from typing import Any, BinaryIO, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipes.short_form import short_form
from murmur.protocol.system.files import sync_folder
from murmur.protocol.tensors import Layout, TensorSpec, read_layout, write_chunks

from ..compute.ranks import Ranks
from ..compute.raw_bytes import raw_bytes
from ..data.stream_reader import STREAM, Bookmark, StreamReader
from ..model.files import DTYPE_NAMES, map_tensors, tensor_bytes
from ..model.tensor_roles import extra_state, set_extra_state
from ..task.job import Job
from .optimizer_step import Stepper

log = logging.getLogger(__name__)

FORMAT = 2  # version of the file format; files of other versions are ignored


class Checkpointable(Protocol):
    """The model's tensors for a checkpoint: an nn.Module, or a rank's part of one."""

    def named_parameters(self) -> Iterable[tuple[str, Tensor]]: ...
    def named_buffers(self) -> Iterable[tuple[str, Tensor]]: ...


@dataclass(kw_only=True, slots=True)
class Tally:
    """The progress of a training on one rank.

    Attributes:
        loss_sum: The sum of the training loss so far.
        step: The number of completed batches.
        loss_count: The denominator of `loss_sum`, usually a number of examples.
        metrics: The incoming model's metrics over all ranks, measured once before the first step.
        first_loss: The first step's loss and its denominator. Checkpoints lack it.
    """

    loss_sum: Tensor
    step: int = 0
    loss_count: float = 0.0
    metrics: dict[str, tuple[float, float]] = field(default_factory=dict)
    first_loss: tuple[Tensor | float, float] = (0.0, 0.0)


@dataclass(frozen=True, slots=True)
class Saved:
    """A complete checkpoint, as one rank sees it.

    Attributes:
        step: The number of completed batches.
        state: The JSON state of this rank's file.
        rank_tensors: The tensors of this rank's file.
        common_tensors: The tensors of rank 0's file, or of this rank's if ranks train separately or split the model.
        metrics: The incoming model's metrics, as in `Tally`.
    """

    step: int
    state: dict[str, Any]
    rank_tensors: dict[str, Tensor]
    common_tensors: dict[str, Tensor]
    metrics: dict[str, tuple[float, float]]


class Checkpoints:
    """A job's checkpoints on one rank. `find` and `write` are collectives: all ranks call them at the same step.

    A thread writes files from a copy made between two steps, so training only waits for the copy. A disk error loses
    the checkpoint but never the job.

    Attributes:
        enabled: Whether the job has checkpoints.
    """

    def __init__(self, job: Job, ranks: Ranks, *, parts: bool = False) -> None:
        """Create the job's checkpoint folder if needed. With `parts`, each rank stores its own part of the model."""
        self.ranks = ranks
        self.enabled = job.checkpoint is not None and job.checkpoint_s > 0 and job.kind == "train"
        self._folder = job.checkpoint or Path()
        self._every_s = job.checkpoint_s
        # With local SGD or gossip, the ranks' weights differ between two averages.
        self._ranks_train_separately = job.parallel.local
        self._model_is_split = parts

        # A checkpoint belongs to this job only if it has these values.
        self._job_identity = {"format": FORMAT, "digest": job.digest, "world": ranks.world, "device": ranks.device.type}
        # The site may override these settings, which are not in the run's digest.
        self._job_identity |= {"micro_batch": job.train.micro_batch, "parallel": short_form(job.parallel)}

        self._last_write_time = monotonic()
        self._newest_on_disk = -1  # the newest step for which this rank has a complete file
        self._writer: threading.Thread | None = None
        self._saved: Saved | None = None
        self._reader: StreamReader | None = None
        if self.enabled:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def _holds_model(self) -> bool:
        """Whether this rank's file contains parameters and the state of the optimizer."""
        return self._ranks_train_separately or self._model_is_split or self.ranks.rank == 0

    def due(self) -> bool:
        """Return whether it is time for the next checkpoint."""
        return monotonic() - self._last_write_time >= self._every_s

    def close(self) -> None:
        """Wait for the current file; afterwards, nothing accesses the folder."""
        if self._writer is not None:
            self._writer.join()

    # Reading

    def find(self, module: Checkpointable, examples: int) -> Saved | None:
        """Return the last checkpoint that is complete on every rank, or None, and delete all other files.

        The checkpoint is also kept for `begin`, which restores it.

        Args:
            module: The model, whose tensors must have the sizes of the stored ones.
            examples: The number of training examples over all ranks. If it has changed, checkpoints are invalid.
        """
        if not self.enabled:
            return None
        self._job_identity["examples"] = examples
        contents_by_step = {}
        for path in sorted(self._folder.glob(f"*.{self.ranks.rank}.*.safetensors")):
            try:
                contents_by_step[_step_of(path)] = self._read(path, module)
            except (BadUpdate, OSError, ValueError, KeyError, TypeError) as error:
                log.warning("checkpoint ignored", extra={"file": path.name, "why": str(error)})

        # The candidate is the newest step of the rank that is furthest behind. For that step, each rank needs its own
        # file and the one with the common state.
        step = int(self.ranks.minimum(max(contents_by_step, default=-1)))
        common_path = self._common_file(step) if step in contents_by_step else None
        usable_everywhere = bool(self.ranks.minimum(float(common_path is not None)))

        if self.ranks.rank == 0:
            self._delete_files(except_step=step if usable_everywhere else None)  # no rank reads those any more
        if not usable_everywhere or common_path is None:
            return None

        self._newest_on_disk = step
        state, rank_tensors = contents_by_step[step]
        metrics = {name: (float(total), float(count)) for name, (total, count) in state["metrics"].items()}
        if self._ranks_train_separately:
            common_tensors = rank_tensors
        else:
            common_tensors = map_tensors(common_path, read_layout(common_path))
        self._saved = Saved(step, state, rank_tensors, common_tensors, metrics)
        return self._saved

    def _common_file(self, step: int) -> Path | None:
        """Return a step's file with parameters and optimizer state: rank 0's, or this rank's if the model is split."""
        owner = self.ranks.rank if self._model_is_split else 0
        return next(iter(self._folder.glob(f"{_padded_step(step)}.{owner}.*.safetensors")), None)

    def _delete_files(self, *, except_step: int | None) -> None:
        for path in self._folder.iterdir():
            if except_step is None or not path.name.startswith(f"{_padded_step(except_step)}."):
                path.unlink(missing_ok=True)

    def _read(self, path: Path, module: Checkpointable) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return a file's JSON state and its tensors. Raise ValueError if it is damaged or does not match the job."""
        with path.open("rb") as file:
            sha256_in_name = path.name.split(".")[2]
            if hashlib.file_digest(file, "sha256").hexdigest() != sha256_in_name:
                raise ValueError("it was damaged on disk")

        tensors = map_tensors(path, read_layout(path))
        state = json.loads(tensors["state"].numpy().tobytes())
        for name, expected in (self._job_identity | {"rank": self.ranks.rank}).items():
            if state[name] != expected:
                raise ValueError(f"it belongs to another job: {name} is {state[name]}, and here {expected}")

        for name, tensor in _model_tensors(module, with_parameters=self._holds_model).items():
            if name not in tensors or tensors[name].numel() * tensors[name].element_size() != tensor.nbytes:
                raise ValueError(f"{name} has another size")
        return state, tensors

    def begin(
        self,
        module: Checkpointable,
        stepper: Stepper,
        metrics: dict[str, tuple[float, float]],
        reader: StreamReader | None,
    ) -> Tally:
        """Restore the checkpoint that `find` found, if any, and return the progress from which training starts.

        Args:
            module: The model, prepared for the first step.
            stepper: The optimizer, prepared for the first step.
            metrics: The incoming model's metrics. A checkpoint's own take precedence.
            reader: Reads the training data, if that is a stream. Its place is restored, too.
        """
        saved = self._saved
        self._saved = None
        self._last_write_time = monotonic()

        self._reader = reader
        if reader is not None and saved is not None and (bookmark := _bookmark_of(saved)):
            reader.seek(bookmark)

        if saved is not None:
            return self._restore(saved, module, stepper)
        return Tally(loss_sum=torch.zeros((), dtype=torch.float64, device=self.ranks.device), metrics=metrics)

    def _restore(self, saved: Saved, module: Checkpointable, stepper: Stepper) -> Tally:
        """Restore the model, the optimizer and the random generators, and return the checkpoint's progress."""
        device = self.ranks.device
        state = saved.state
        _restore_model(saved, module)
        _restore_stepper(saved, stepper)
        _restore_generators(saved, device)

        loss_sum = torch.tensor(state["loss_sum"], dtype=torch.float64, device=device)
        log.info("training continues from a checkpoint", extra={"rank": self.ranks.rank, "step": saved.step})
        return Tally(step=saved.step, loss_sum=loss_sum, loss_count=state["loss_count"], metrics=saved.metrics)

    # Writing

    def write(self, tally: Tally, module: Checkpointable, stepper: Stepper) -> None:
        """Copy the complete state of the job and write it in the background. Call this between two steps."""
        self._last_write_time = monotonic()
        idle = self._writer is None or not self._writer.is_alive()
        if not self.ranks.minimum(float(idle)):
            return  # on some rank, the disk is slower than the interval; the current file is sufficient

        last_complete_step = int(self.ranks.minimum(float(self._newest_on_disk)))
        try:
            tensors, state = self._snapshot(tally, module, stepper)
        except TypeError as error:  # occurs on every rank
            log.warning("this training has no checkpoints", extra={"why": str(error)})
            self.enabled = False
            return

        arguments = (tally.step, last_complete_step, tensors, state)
        self._writer = threading.Thread(target=self._write_file, args=arguments, name="checkpoint", daemon=True)
        self._writer.start()

    def _snapshot(
        self, tally: Tally, module: Checkpointable, stepper: Stepper
    ) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the content of this rank's file: copies of its tensors on the CPU, and the rest for JSON.

        Raises:
            TypeError: The optimizer's state has a value that can't be stored.
        """
        device = self.ranks.device
        rank = self.ranks.rank
        numpy_generator, numpy_words, *numpy_rest = np.random.get_state()
        state: dict[str, Any] = self._job_identity | {
            "rank": rank,
            "taken": stepper.steps_taken,
            "loss_sum": float(tally.loss_sum),
            "loss_count": tally.loss_count,
            "metrics": tally.metrics,
            "python": random.getstate(),
            "numpy": [numpy_generator, [int(word) for word in numpy_words], *numpy_rest],
        }

        tensors = {"random.torch": torch.default_generator.get_state()}
        if device.type == "cuda":
            tensors["random.cuda"] = torch.cuda.get_rng_state(device)
        tensors |= _model_tensors(module, with_parameters=self._holds_model)
        tensors |= {f"kept.{name}": tensor for name, tensor in stepper.exchange_state.items()}

        if self._reader is not None:
            tensors |= self._reader.bookmark().to_tensors(STREAM)

        if self._holds_model:
            optimizer_tensors, scalars = _optimizer_state(stepper)
            tensors |= optimizer_tensors
            on_cpu = [name for name, tensor in optimizer_tensors.items() if tensor.device.type == "cpu"]
            # "host" names the optimizer's tensors that must be restored to the CPU, even for parameters on a GPU.
            state |= {"optimizer": scalars, "host": on_cpu, "scaler": stepper.scaler.state_dict()}

        copies = {name: _to_storable(tensor.detach().to("cpu", copy=True)) for name, tensor in tensors.items()}
        return copies, state

    def _write_file(
        self, step: int, last_complete_step: int, tensors: dict[str, Tensor], state: Mapping[str, Any]
    ) -> None:
        """Write this rank's file for a step, and delete its files before the last step that all ranks have.

        This runs in the background thread. The file gets its final name, with its hash, only when it is complete.
        """
        rank = self.ranks.rank
        temporary = self._folder / f".{_padded_step(step)}.{rank}.tmp"
        started = monotonic()
        try:
            tensors["state"] = torch.frombuffer(bytearray(json.dumps(state).encode()), dtype=torch.uint8)
            specs = (
                TensorSpec(name, DTYPE_NAMES[tensor.dtype], tuple(tensor.shape)) for name, tensor in tensors.items()
            )
            layout = Layout(tuple(specs))
            with temporary.open("wb") as raw:
                file = _HashingFile(raw)
                chunks = (chunk for spec in layout.tensors for chunk in tensor_bytes(tensors[spec.name]))
                write_chunks(file, layout, chunks)  # pyright: ignore[reportArgumentType]: write() is all that is used
                raw.flush()
                os.fsync(raw.fileno())

            temporary.replace(self._folder / f"{_padded_step(step)}.{rank}.{file.sha256.hexdigest()}.safetensors")
            sync_folder(self._folder)
            self._newest_on_disk = step

            for path in self._folder.glob(f"*.{rank}.*.safetensors"):
                if _step_of(path) < last_complete_step:
                    path.unlink(missing_ok=True)
        except OSError as error:
            log.warning("checkpoint not written", extra={"step": step, "why": str(error)})
            temporary.unlink(missing_ok=True)
        else:
            took_s = round(monotonic() - started, 2)
            log.debug("checkpoint written", extra={"rank": rank, "step": step, "took_s": took_s})


class _HashingFile:
    """A file that computes its hash while it is written."""

    def __init__(self, file: BinaryIO) -> None:
        self.sha256 = hashlib.sha256()
        self._file = file

    def write(self, data: bytes | memoryview) -> int:
        self.sha256.update(data)
        return self._file.write(data)


def _model_tensors(module: Checkpointable, *, with_parameters: bool) -> dict[str, Tensor]:
    """Return the model's tensors for a rank's file: its buffers, which differ between ranks, and optionally parameters.

    Frozen parameters are omitted, because they come from the task's model or the version's file.
    """
    tensors: dict[str, Tensor] = {f"buffer.{name}": buffer for name, buffer in module.named_buffers()}
    if isinstance(module, nn.Module):
        tensors |= {f"buffer.{name}": tensor for name, tensor in extra_state(module).items()}
    if with_parameters:
        # A split model lists only trained parameters, whose parts do not have requires_grad set.
        is_split = not isinstance(module, nn.Module)
        for name, parameter in module.named_parameters():
            if is_split or parameter.requires_grad:
                tensors[f"parameter.{name}"] = parameter
    return tensors


def _optimizer_state(stepper: Stepper) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the tensors and the scalars of the optimizer's state, named "optimizer.<parameter's index>.<key>"."""
    tensors: dict[str, Tensor] = {}
    scalars: dict[str, Any] = {}
    for index, parameter in enumerate(stepper.parameters):
        for key, value in stepper.optimizer.state.get(parameter, {}).items():
            name = f"optimizer.{index}.{key}"
            if isinstance(value, Tensor):
                tensors[name] = value
            elif isinstance(value, (int, float, str, type(None))):
                scalars[name] = value
            else:
                raise TypeError(f"the optimizer keeps a {type(value).__name__} as {key!r}")
    return tensors, scalars


@torch.no_grad()
def _restore_model(saved: Saved, module: Checkpointable) -> None:
    """Copy this rank's buffers and the common parameters from a checkpoint into the model."""
    for name, tensor in _model_tensors(module, with_parameters=True).items():
        source = saved.rank_tensors if name.startswith("buffer.") else saved.common_tensors
        stored = source[name]
        if stored.dtype != tensor.dtype:  # it was stored as bytes
            stored = stored.clone().view(tensor.dtype)  # the copy is aligned, which the file's bytes may not be
        tensor.copy_(stored.view(tensor.shape))
        if isinstance(module, nn.Module):
            name_in_model = name.partition(".")[2]
            set_extra_state(module, {name_in_model: tensor})


def _restore_stepper(saved: Saved, stepper: Stepper) -> None:
    """Restore the optimizer's state, this rank's additional state, the loss scale and the number of steps taken."""
    common_state = json.loads(saved.common_tensors["state"].numpy().tobytes())
    scalars = common_state["optimizer"]
    on_cpu = set(common_state["host"])  # such as Adam's step count, even for parameters on a GPU

    for index, parameter in enumerate(stepper.parameters):
        prefix = f"optimizer.{index}."
        entries = {name.removeprefix(prefix): scalars[name] for name in scalars if name.startswith(prefix)}
        for name, tensor in saved.common_tensors.items():
            if name.startswith(prefix):
                device = "cpu" if name in on_cpu else parameter.device
                entries[name.removeprefix(prefix)] = tensor.clone().to(device)
        if entries:
            stepper.optimizer.state[parameter] = entries

    for name, tensor in stepper.exchange_state.items():
        tensor.copy_(saved.rank_tensors[f"kept.{name}"])
    stepper.scaler.load_state_dict(common_state["scaler"])
    stepper.steps_taken = saved.state["taken"]


def _restore_generators(saved: Saved, device: torch.device) -> None:
    """Restore the global random generators of torch, Python and numpy."""
    torch.default_generator.set_state(saved.rank_tensors["random.torch"].clone())
    if device.type == "cuda":
        torch.cuda.set_rng_state(saved.rank_tensors["random.cuda"].clone(), device)

    version, words, next_gauss = saved.state["python"]
    random.setstate((version, tuple(words), next_gauss))

    generator, words, position, has_gauss, cached_gauss = saved.state["numpy"]
    np.random.set_state((generator, np.array(words, np.uint32), position, has_gauss, cached_gauss))


def _bookmark_of(saved: Saved) -> Bookmark | None:
    """Return the place of this rank's stream, or None if the checkpoint has none."""
    tensors = saved.rank_tensors
    stored = {name.removeprefix(STREAM): tensor for name, tensor in tensors.items() if name.startswith(STREAM)}
    return Bookmark.from_tensors(stored) if stored else None


def _to_storable(tensor: Tensor) -> Tensor:
    """Return the tensor in a dtype that safetensors supports: others, such as complex buffers, are viewed as bytes."""
    return tensor if tensor.dtype in DTYPE_NAMES else raw_bytes(tensor)


def _step_of(path: Path) -> int:
    return int(path.name.split(".")[0])


def _padded_step(step: int) -> str:
    return f"{step:012}"
