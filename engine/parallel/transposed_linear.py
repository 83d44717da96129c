"""Tensor parallelism for the `Conv1D` of transformers, a linear layer with a transposed weight, as in GPT-2."""

from typing import Any

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_module, distribute_tensor
from torch.distributed.tensor.parallel import ParallelStyle


def is_transposed_linear(layer: nn.Module) -> bool:
    kind = type(layer)
    return kind.__name__ == "Conv1D" and kind.__module__.startswith("transformers.")


class TransposedColwiseParallel(ParallelStyle):
    """Divides the layer by its outputs, and gathers them."""

    def _apply(self, module: nn.Module, device_mesh: DeviceMesh) -> nn.Module:
        hooks: Any = {"input_fn": _replicate_input, "output_fn": _gather_output}  # torch's annotations are wrong
        return distribute_module(module, device_mesh, _divide_parameters, **hooks)


def _divide_parameters(_name: str, layer: nn.Module, devices: DeviceMesh) -> None:
    for name, parameter in layer.named_parameters():
        divided = distribute_tensor(parameter, devices, [Shard(parameter.ndim - 1)], src_data_rank=None)
        layer.register_parameter(name, nn.Parameter(divided, requires_grad=parameter.requires_grad))


def _replicate_input(_layer: nn.Module, inputs: tuple[Tensor, ...], devices: DeviceMesh) -> DTensor:
    return DTensor.from_local(inputs[0], devices, [Replicate()], run_check=False)


def _gather_output(_layer: nn.Module, output: DTensor, _devices: DeviceMesh) -> Tensor:
    return output.full_tensor()
