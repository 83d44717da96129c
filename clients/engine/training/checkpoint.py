"""Checkpoints of a training. A killed job resumes with them and gives a bit-identical result.

    <folder>/<step>.<rank>.<SHA-256>.safetensors    one file per rank. Rank 0's also has the common state; if ranks
    train
                                                    separately, each has its own

If the model is split, each rank's file has its part of the model and of the optimizer's state.

A file gets its name when it is complete on disk, and the name contains its hash. A step is valid once every rank has
its file; then the previous one is deleted. Files contain tensors; the tensor `state` is JSON. Nothing is unpickled, and
files that do not match the job are deleted.

Not included are a task's own state and random numbers in loader processes (`workers`): such jobs resume, too, but with
other random choices. Random numbers from the global generators of torch, numpy and Python in the rank itself are
bit-identical.
"""

from __future__ import annotations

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
from torch.utils.data import Dataset

from murmur.protocol.errors import BadUpdate
from murmur.protocol.system.files import sync_folder
from murmur.protocol.tensors import Layout, TensorSpec, read_layout, write_chunks

from ...job import Job
from ..data.loader_state import packed, unpacked
from ..data.sources import Stream
from ..model.tensor_roles import extra_state, set_extra_state
from ..parallel.ranks import Ranks
from ..state import NAMES, map_tensors, tensor_bytes
from .optimizer_step import Stepper

log = logging.getLogger(__name__)

FORMAT = 2  # file format; others are ignored


class Checkpointable(Protocol):
    """The model's tensors for a checkpoint: an nn.Module, or a rank's part of one."""

    def named_parameters(self) -> Iterable[tuple[str, Tensor]]: ...
    def named_buffers(self) -> Iterable[tuple[str, Tensor]]: ...


@dataclass(kw_only=True, slots=True)
class Tally:
    """Progress of a training on one rank: completed batches, and running totals.

    metrics: of the incoming model over all ranks, measured once before the first step.
    """

    loss_sum: Tensor
    step: int = 0
    loss_count: float = 0.0
    metrics: dict[str, tuple[float, float]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Saved:
    """A complete checkpoint.

    own: this rank's tensors; shared: rank 0's, or this rank's own if ranks train separately.
    """

    step: int
    state: dict[str, Any]
    own: dict[str, Tensor]
    shared: dict[str, Tensor]
    metrics: dict[str, tuple[float, float]]


class Checkpoints:
    """A job's checkpoints on one rank. `find` and `write` are collectives: all ranks call them at the same step.

    A thread writes files from a copy made between two steps, so training only waits for the copy. A disk error loses
    the checkpoint but never the job.

    parts: each rank has another part of the model and stores it.
    """

    def __init__(self, job: Job, ranks: Ranks, *, parts: bool = False) -> None:
        self.ranks = ranks
        self._parts = parts
        self.on = job.checkpoint is not None and job.checkpoint_s > 0 and job.kind == "train"
        self._folder = job.checkpoint or Path()
        self._every_s = job.checkpoint_s
        self._apart = job.parallel.local
        self._parts = parts
        self._job = {"format": FORMAT, "digest": job.digest, "world": ranks.world, "device": ranks.device.type}
        # The site may override these settings, which are not in the run's digest.
        self._job |= {"micro_batch": job.train.micro_batch, "parallel": job.parallel.model_dump()}
        self._last_at = monotonic()
        self._whole = -1  # the newest step that this rank has on disk
        self._writer: threading.Thread | None = None
        self._saved: Saved | None = None
        self._stream: Stream | None = None
        if self.on:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def _holds_model(self) -> bool:
        """Whether this rank's file contains parameters and the state of the optimizer."""
        return self._apart or self._parts or self.ranks.rank == 0

    def due(self) -> bool:
        return monotonic() - self._last_at >= self._every_s

    def close(self) -> None:
        """Wait for the current file; afterwards, nothing accesses the folder."""
        if self._writer is not None:
            self._writer.join()

    # Reading

    def find(self, module: Checkpointable, examples: int) -> Saved | None:
        """The last step that every rank has completely, None if there is none; deletes all other files.

        examples: number of training examples over all ranks; if it has changed, checkpoints are invalid.
        """
        if not self.on:
            return None
        self._job["examples"] = examples
        states = {}
        for path in sorted(self._folder.glob(f"*.{self.ranks.rank}.*.safetensors")):
            try:
                states[int(path.name.split(".")[0])] = self._read(path, module)
            except (BadUpdate, OSError, ValueError, KeyError, TypeError) as error:
                log.warning("checkpoint ignored", extra={"file": path.name, "why": str(error)})
        step = int(self.ranks.least(max(states, default=-1)))
        owner = self.ranks.rank if self._parts else 0
        shared = (
            next(iter(self._folder.glob(f"{_number(step)}.{owner}.*.safetensors")), None) if step in states else None
        )
        found = bool(self.ranks.least(float(shared is not None)))
        for path in self._folder.iterdir() if self.ranks.rank == 0 else ():  # no rank reads the others
            if not found or not path.name.startswith(f"{_number(step)}."):
                path.unlink(missing_ok=True)
        if not found or shared is None:
            return None
        self._whole = step
        state, own = states[step]
        metrics = {name: (float(total), float(count)) for name, (total, count) in state["metrics"].items()}
        common = own if self._apart else map_tensors(shared, read_layout(shared))
        self._saved = Saved(step, state, own, common, metrics)
        return self._saved

    def _read(self, path: Path, module: Checkpointable) -> tuple[dict[str, Any], dict[str, Tensor]]:
        with path.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != path.name.split(".")[2]:
                raise ValueError("it was damaged on disk")
        tensors = map_tensors(path, read_layout(path))
        state = json.loads(tensors["state"].numpy().tobytes())
        for name, wanted in (self._job | {"rank": self.ranks.rank}).items():
            if state[name] != wanted:
                raise ValueError(f"it belongs to another job: {name} is {state[name]}, and here {wanted}")
        for name, tensor in _of_rank(module, whole=self._holds_model).items():
            if name not in tensors or tensors[name].numel() * tensors[name].element_size() != tensor.nbytes:
                raise ValueError(f"{name} has another size")
        return state, tensors

    def begin(
        self, module: Checkpointable, stepper: Stepper, metrics: dict[str, tuple[float, float]], dataset: Dataset[Any]
    ) -> Tally:
        """The initial progress: zero, or that of a checkpoint after restoring its state.

        module, stepper: prepared for the first step. metrics: see Tally. dataset: for training; a stream with a
        resumable position is also restored.
        """
        saved, self._saved, self._last_at = self._saved, None, monotonic()
        self._stream = dataset if isinstance(dataset, Stream) else None
        if self._stream is not None:
            self._stream.resume(_stream_state(saved) if saved is not None else None)
        if saved is not None:
            return self._restore(saved, module, stepper)
        return Tally(loss_sum=torch.zeros((), dtype=torch.float64, device=self.ranks.device), metrics=metrics)

    def _restore(self, saved: Saved, module: Checkpointable, stepper: Stepper) -> Tally:
        device = self.ranks.device
        state = saved.state
        with torch.no_grad():
            for name, tensor in _of_rank(module, whole=True).items():
                found = (saved.own if name.startswith("buffer.") else saved.shared)[name]
                if found.dtype != tensor.dtype:
                    found = found.clone().view(tensor.dtype)  # the copy is aligned, which the file's bytes may not be
                tensor.copy_(found.view(tensor.shape))
                if isinstance(module, nn.Module):
                    set_extra_state(module, {name.partition(".")[2]: tensor})
        shared = json.loads(saved.shared["state"].numpy().tobytes())
        numbers = shared["optimizer"]
        host = set(shared["host"])
        for index, parameter in enumerate(stepper.parameters):
            entries = {key: numbers[name] for name in numbers for key in _keys(name, index)}
            for name, tensor in saved.shared.items():
                for key in _keys(name, index):
                    entries[key] = tensor.clone().to("cpu" if name in host else parameter.device)
            if entries:
                stepper.optimizer.state[parameter] = entries
        for name, tensor in stepper.kept.items():
            tensor.copy_(saved.own[f"kept.{name}"])
        stepper.scaler.load_state_dict(shared["scaler"])
        stepper.taken = state["taken"]
        torch.default_generator.set_state(saved.own["random.torch"].clone())
        if device.type == "cuda":
            torch.cuda.set_rng_state(saved.own["random.cuda"].clone(), device)
        version, words, gauss = state["python"]
        random.setstate((version, tuple(words), gauss))
        name, words, position, has_gauss, cached = state["numpy"]
        np.random.set_state((name, np.array(words, np.uint32), position, has_gauss, cached))
        total = torch.tensor(state["loss_sum"], dtype=torch.float64, device=device)
        log.info("training continues from a checkpoint", extra={"rank": self.ranks.rank, "step": saved.step})
        return Tally(step=saved.step, loss_sum=total, loss_count=state["loss_count"], metrics=saved.metrics)

    # Writing

    def write(self, tally: Tally, module: Checkpointable, stepper: Stepper) -> None:
        """Copy the complete state of the job and write it in the background; called between two steps."""
        self._last_at = monotonic()
        idle = self._writer is None or not self._writer.is_alive()
        if not self.ranks.least(float(idle)):
            return  # the disk is slower than the interval; the current file is sufficient
        whole = int(self.ranks.least(float(self._whole)))
        try:
            tensors, state = self._copy(tally, module, stepper)
        except TypeError as error:  # occurs on every rank
            log.warning("this training has no checkpoints", extra={"why": str(error)})
            self.on = False
            return
        work = (tally.step, whole, tensors, state)
        self._writer = threading.Thread(target=self._write, args=work, name="checkpoint", daemon=True)
        self._writer.start()

    def _copy(self, tally: Tally, module: Checkpointable, stepper: Stepper) -> tuple[dict[str, Tensor], dict[str, Any]]:
        device = self.ranks.device
        rank = self.ranks.rank
        kind, words, *rest = np.random.get_state()
        state: dict[str, Any] = self._job | {
            "rank": rank,
            "taken": stepper.taken,
            "loss_sum": float(tally.loss_sum),
            "loss_count": tally.loss_count,
            "metrics": tally.metrics,
            "python": random.getstate(),
            "numpy": [kind, [int(w) for w in words], *rest],
        }
        tensors = {"random.torch": torch.default_generator.get_state()}
        if device.type == "cuda":
            tensors["random.cuda"] = torch.cuda.get_rng_state(device)
        tensors |= _of_rank(module, whole=self._holds_model)
        tensors |= {f"kept.{name}": tensor for name, tensor in stepper.kept.items()}
        if self._stream is not None and (place := self._stream.state()) is not None:
            try:
                state["stream"], found = packed(place, "stream")
                tensors |= found
            except TypeError as error:
                log.warning("the stream's position is not saved", extra={"why": str(error)})
                self._stream = None
        if self._holds_model:
            numbers: dict[str, Any] = {}
            host: list[str] = []
            for index, parameter in enumerate(stepper.parameters):
                for key, value in stepper.optimizer.state.get(parameter, {}).items():
                    name = f"optimizer.{index}.{key}"
                    if isinstance(value, Tensor):
                        tensors[name] = value
                        host += [name] if value.device.type == "cpu" else []
                    elif isinstance(value, (int, float, str, type(None))):
                        numbers[name] = value
                    else:
                        raise TypeError(f"the optimizer keeps a {type(value).__name__} as {key!r}")
            state |= {"optimizer": numbers, "host": host, "scaler": stepper.scaler.state_dict()}
        return {name: _plain(t.detach().to("cpu", copy=True)) for name, t in tensors.items()}, state

    def _write(self, step: int, whole: int, tensors: dict[str, Tensor], state: Mapping[str, Any]) -> None:
        rank = self.ranks.rank
        temporary = self._folder / f".{_number(step)}.{rank}.tmp"
        began = monotonic()
        try:
            tensors["state"] = torch.frombuffer(bytearray(json.dumps(state).encode()), dtype=torch.uint8)
            layout = Layout(tuple(TensorSpec(n, NAMES[t.dtype], tuple(t.shape)) for n, t in tensors.items()))
            with temporary.open("wb") as raw:
                file = _Hashing(raw)
                write_chunks(file, layout, (c for t in layout.tensors for c in tensor_bytes(tensors[t.name])))  # pyright: ignore[reportArgumentType]: write() is all that is used
                raw.flush()
                os.fsync(raw.fileno())
            temporary.replace(self._folder / f"{_number(step)}.{rank}.{file.sha256.hexdigest()}.safetensors")
            sync_folder(self._folder)
            self._whole = step
            for path in self._folder.glob(f"*.{rank}.*.safetensors"):
                if int(path.name.split(".")[0]) < whole:
                    path.unlink(missing_ok=True)
        except OSError as error:
            log.warning("checkpoint not written", extra={"step": step, "why": str(error)})
            temporary.unlink(missing_ok=True)
        else:
            took_s = round(monotonic() - began, 2)
            log.debug("checkpoint written", extra={"rank": rank, "step": step, "took_s": took_s})


class _Hashing:
    """A file that computes its hash while it is written."""

    def __init__(self, file: BinaryIO) -> None:
        self.sha256 = hashlib.sha256()
        self._file = file

    def write(self, data: bytes | memoryview) -> int:
        self.sha256.update(data)
        return self._file.write(data)


def _of_rank(module: Checkpointable, *, whole: bool) -> dict[str, Tensor]:
    """The model's tensors in a rank's file: its own buffers, which differ, and the parameters it must store.

    Frozen parameters are omitted, because they come from the task's model or the version's file.
    """
    found: dict[str, Tensor] = {f"buffer.{name}": buffer for name, buffer in module.named_buffers()}
    if isinstance(module, nn.Module):
        found |= {f"buffer.{name}": tensor for name, tensor in extra_state(module).items()}
    if whole:
        split = not isinstance(module, nn.Module)  # parts of a weight are not marked as frozen; they are all trained
        found |= {f"parameter.{name}": p for name, p in module.named_parameters() if split or p.requires_grad}
    return found


def _stream_state(saved: Saved) -> tuple[int, Any] | None:
    """The state of this rank's stream; None if it has none."""
    return unpacked(saved.state["stream"], saved.own) if "stream" in saved.state else None


def _plain(tensor: Tensor) -> Tensor:
    """A tensor in a dtype that safetensors supports: others, such as complex buffers, are stored as bytes."""
    return tensor if tensor.dtype in NAMES else tensor.contiguous().reshape(-1).view(torch.uint8)


def _keys(name: str, index: int) -> list[str]:
    prefix = f"optimizer.{index}."
    return [name.removeprefix(prefix)] if name.startswith(prefix) else []


def _number(step: int) -> str:
    return f"{step:012}"
