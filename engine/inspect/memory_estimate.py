"""Estimates the memory for a training: computes what is known, and measures the rest with one step."""

from typing import Any

import torch
from torch import Tensor, nn

from ..compute.devices import move
from ..compute.precision import autocast, resolve_precision
from ..session import Session
from ..task.job import Job
from ..training.round_optimizer import round_optimizer


def footprint(
    session: Session, job: Job, batch: tuple[Any, Any], training_device: torch.device | None = None
) -> dict[str, Any]:
    """Take one training step with a micro-batch, and measure its memory. This changes the model's weights.

    Args:
        training_device: The device that would train, if it is not the session's. It determines the precision.

    Returns:
        That device, the precision that the recipe gives on it, and the bytes of each part of one process's memory.
        Activations are what autograd stores between the forward and the backward pass.
    """
    module = session.module
    device = session.ranks.device
    training_device = training_device or device
    precision = resolve_precision(job.train.precision, training_device)

    # Count each storage that autograd saves once, and none of the model's own.
    activation_bytes: dict[int, int] = {}
    model_addresses = {tensor.untyped_storage().data_ptr() for tensor in (*module.parameters(), *module.buffers())}

    def record_activation(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in model_addresses:
            activation_bytes[storage.data_ptr()] = storage.nbytes()
        return tensor.detach()  # the tensor itself would keep its graph alive if memory runs out

    parameters = session.model.parameters
    module.train()
    module.zero_grad()
    inputs = move(batch[0], device)
    target = move(batch[1], device)
    with torch.autograd.graph.saved_tensors_hooks(record_activation, lambda tensor: tensor):
        with autocast(precision, device):
            loss = session.objective.loss(module(inputs), target)
        loss.backward()

    optimizer = round_optimizer(session, job)
    optimizer.begin({})
    optimizer.optimizer.step()
    optimizer_state: list[Tensor] = []
    for parameter_state in optimizer.optimizer.state.values():
        optimizer_state += [value for value in parameter_state.values() if isinstance(value, Tensor)]
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    module.zero_grad()

    # FedProx (mu above 0) keeps a copy of the round's parameters for its proximal term.
    anchor_bytes = _bytes(parameters) if job.mu else 0
    return {
        "device": "cpu" if training_device.type == "cpu" else torch.cuda.get_device_name(training_device),
        "precision": precision,
        "parameters": _bytes([*module.parameters(), *module.buffers()]),
        "gradients": _bytes(gradients),
        "optimizer": _bytes(optimizer_state),
        "proximal anchors": anchor_bytes,
        "activations": sum(activation_bytes.values()),
    }


def _bytes(tensors: list[Tensor] | list[nn.Parameter]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)
