"""The server's optimizer from torch.optim, with its state in a file."""

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import ELEMENTWISE
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, read_layout

from .optimizers import build
from .piece_files import PieceReader, PieceWriter

Array = np.ndarray[Any, Any]
_STATE_DTYPES = {torch.float32: "F32", torch.float64: "F64"}
_IDENTITY = TensorSpec("optimizer", "U8", (32,))  # of a state's optimizer; moments have a "/" in their names


class ServerOptimizer:
    """The server's optimizer, which steps pieces of a model and moves their moments from the old file to the new one.

    A moment's key is "<kind>/<parameter>", such as "exp_avg/head.weight".
    """

    def __init__(
        self, files: ExitStack, layout: Layout, strategy: Strategy, state: Path | None, out_state: Path | None
    ) -> None:
        self._files = files
        self._strategy = strategy
        self._out_state = out_state
        floats = (spec for spec in layout.tensors if spec.dtype in FLOATS)
        self._trained = {spec.name: spec for spec in floats if spec.name not in layout.buffers and spec.numel}
        self._old_state = self._open_old_state(state) if state is not None and self._trained else None
        self._new_state: PieceWriter | None = None

    @property
    def has_state(self) -> bool:
        return self._new_state is not None

    def trains(self, name: str) -> bool:
        return name in self._trained

    @torch.no_grad()
    def step(self, weights: Mapping[str, Array], gradients: Mapping[str, Array], starts: Mapping[str, int]) -> None:
        """Step the pieces that have a gradient in place, and write their new moments.

        `starts` has the position of each piece in its tensor.
        """
        trained = {name: nn.Parameter(torch.from_numpy(weights[name])) for name in gradients}
        for name, parameter in trained.items():
            parameter.grad = torch.from_numpy(gradients[name])

        old_moments = self._read_moments(trained, starts)
        new_moments = self._run_optimizer(trained, old_moments)
        for key, moment in new_moments.items():
            if self._new_state is None:
                self._new_state = self._create_new_state(new_moments)
            first = starts[_parameter_name(key)] if moment.dim() else 0
            self._new_state.write(key, first, moment.numpy())

    def _read_moments(self, trained: Mapping[str, nn.Parameter], starts: Mapping[str, int]) -> dict[str, torch.Tensor]:
        """Read the stored moments of these pieces of parameters; there are none before the first step."""
        if self._old_state is None:
            return {}

        moments: dict[str, torch.Tensor] = {}
        for key, spec in self._old_state.specs.items():
            name = _parameter_name(key)
            if name not in trained:
                continue
            is_scalar = not spec.shape  # such as Adam's step count, which all pieces share
            if is_scalar or trained[name].numel() == self._trained[name].numel:
                values = self._old_state.read(key, 0, spec.numel)
            else:
                values = self._old_state.read(key, starts[name], trained[name].numel())
            moments[key] = torch.from_numpy(values)
        return moments

    def _run_optimizer(
        self, trained: Mapping[str, nn.Parameter], old_moments: Mapping[str, torch.Tensor]
    ) -> dict[str, torch.Tensor]:
        """Step the parameters once with a new torch optimizer that has the old moments, and return the new moments.

        Plain SGD has no moments and is computed directly.
        """
        strategy = self._strategy
        if not trained or (strategy.server == "SGD" and not strategy.server_options):
            for weight in trained.values():  # torch.optim.SGD would take 2.8 s to import torch._dynamo
                weight.add_(weight.grad, alpha=-strategy.server_lr)  # pyright: ignore[reportArgumentType]  # see above
            return {}

        optimizer = build(strategy.server, trained.values(), strategy.server_lr, strategy.server_options)
        for key, moment in old_moments.items():  # load_state_dict would convert the scalars of F64 models
            kind, _, name = key.partition("/")
            optimizer.state[trained[name]][kind] = moment
        try:
            optimizer.step()
        except (KeyError, RuntimeError) as error:
            raise OperatorError(f"torch.optim.{strategy.server} cannot step: {error}") from None

        new_moments: dict[str, torch.Tensor] = {}
        for name, parameter in trained.items():
            for kind, moment in optimizer.state[parameter].items():
                if isinstance(moment, torch.Tensor):
                    new_moments[f"{kind}/{name}"] = moment.detach()
        return new_moments

    def _open_old_state(self, state: Path) -> PieceReader:
        """Open the old state; raise OperatorError unless it belongs to this optimizer and this model's parameters."""
        old = PieceReader(self._files, state, read_layout(state))
        server = self._strategy.server
        has_identity = old.specs.get(_IDENTITY.name) == _IDENTITY
        if not has_identity or old.read(_IDENTITY.name, 0, _IDENTITY.numel).tobytes() != self._identity():
            raise OperatorError(f"{state.name} is the state of another optimizer than {server} with these options")
        for key in old.specs.keys() - {_IDENTITY.name}:
            name = _parameter_name(key)
            if name not in self._trained:
                raise OperatorError(f"the optimizer's state names {name!r}, which the model does not train")
        return old

    def _create_new_state(self, moments: Mapping[str, torch.Tensor]) -> PieceWriter:
        """Create the new state's file, whose header must list all moments before any is written.

        `moments` are those of the first portion. That is the whole model, unless the optimizer is elementwise.
        """
        if self._out_state is None:
            raise ValueError(f"{self._strategy.server} has a state, but no file was given for it")

        specs = [TensorSpec(key, _STATE_DTYPES[moment.dtype], tuple(moment.shape)) for key, moment in moments.items()]
        if self._strategy.server in ELEMENTWISE:
            specs = self._elementwise_specs()
        new = PieceWriter(self._files, self._out_state, Layout((*specs, _IDENTITY)))
        new.write(_IDENTITY.name, 0, np.frombuffer(self._identity(), np.uint8))
        return new

    def _elementwise_specs(self) -> list[TensorSpec]:
        """Predict the moments of all parameters by stepping a tiny one, which shows the kinds and which are scalars."""
        probe = nn.Parameter(torch.zeros(2))
        probe.grad = torch.zeros(2)

        specs = list[TensorSpec]()
        for prefix, moment in self._run_optimizer(
            {"": probe}, {}
        ).items():  # the probe has no name, so its keys are "<kind>/"
            for parameter in self._trained.values():
                if moment.dim():
                    dtype = "F64" if parameter.dtype == "F64" else "F32"
                    specs.append(TensorSpec(prefix + parameter.name, dtype, parameter.shape))
                else:
                    specs.append(TensorSpec(prefix + parameter.name, _STATE_DTYPES[moment.dtype], ()))
        return specs

    def _identity(self) -> bytes:
        """Return 32 bytes that differ between optimizers and options. The learning rate may change between rounds."""
        options = {name: float(value) for name, value in self._strategy.server_options.items()}
        return bytes.fromhex(sha256_hex(canonical_json([self._strategy.server, options])))


def _parameter_name(moment_key: str) -> str:
    return moment_key.partition("/")[2]
