"""Computes the loss of a group's step, and the gradient from which the backward pass starts.

A = clients still training, B = rows of one client in a step, R = A · B
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from murmur.engine.compute.devices import move
from murmur.engine.loss.objective import Objective

from ..base import Unsuited
from .examples import Member
from .group import Group, GroupStep
from .loss_check import check_all_targets, check_joint_loss
from .losses import cross_entropy, is_cross_entropy, supports_fast_cross_entropy


class StepLoss:
    """The loss of a cohort, which replaces the clients' own losses once it is known to agree with them."""

    def __init__(self, objective: Objective) -> None:
        self._objective = objective

    def compute(
        self, output_R: Tensor, group: Group, step: GroupStep, *, by_client: bool
    ) -> tuple[Tensor, Tensor, Sequence[float]]:
        """Compute the loss of one step for all active clients.

        Each client minimizes its summed loss divided by a count. That is the number of examples in its batch, unless
        the task or the loss has its own denominator, as with class weights.

        Returns:
            The summed loss of all clients, or with `by_client` that of each, (A,). Then the gradient of each client's
            divided loss with respect to its rows of the output, and each client's count.

        Raises:
            Unsuited: The output has no row for each example, or the clients' losses can't be computed in one call.
        """
        target_R = step.target_R
        if output_R.shape[0] != target_R.shape[0]:
            raise Unsuited("the model's output has no row for each example")
        width = target_R.shape[0] // step.active  # B

        # Denominators that depend on the targets are counted on the CPU, so that the step does not wait for a GPU.
        objective = self._objective
        has_custom_counts = not all(client.counts_examples for client in group.members)
        cpu_targets = group.cpu_targets(step) if has_custom_counts else None

        counts: Sequence[float] = step.sizes
        if by_client or objective.needs_whole_batch:  # the latter is no sum over rows
            if cpu_targets:
                with_targets = zip(group.members, cpu_targets, strict=False)
                counts = [client.objective.count(target, len(target)) for client, target in with_targets]
            client_rows = _client_rows(step, width)
            custom_counts = counts if cpu_targets else None
            loss_A, gradient_R = _separate_losses(group.members, output_R, target_R, client_rows, custom_counts)
            loss = loss_A if by_client else loss_A.sum()
        else:
            joint_count = None
            if cpu_targets:
                counts = [objective.count(target, len(target)) for target in cpu_targets]
                joint_count = objective.count(torch.cat(cpu_targets), sum(step.sizes))
            loss, gradient_R, used_cross_entropy = self._joint_loss(output_R, target_R, step.real_rows, joint_count)
            if not group.loss_verified:
                client_rows = _client_rows(step, width)
                self._verify_joint_loss(group, output_R, target_R, client_rows, loss, gradient_R, used_cross_entropy)

        _divide_by_counts(gradient_R, counts, width)
        return loss, gradient_R, counts

    def _joint_loss(
        self, output_R: Tensor, target_R: Tensor, real_rows: Tensor | None, count: float | None
    ) -> tuple[Tensor, Tensor, bool]:
        """Compute the summed loss of all clients' rows in one call.

        Args:
            real_rows: The indices of the rows that are not padding; None for all. Padding gets a zero gradient.
            count: The denominator of these rows, unless it is their number.

        Returns:
            The loss, its gradient with respect to the output, and whether the fast `cross_entropy` computed them.
        """
        if is_cross_entropy(self._objective.total) and supports_fast_cross_entropy(output_R, target_R):
            if real_rows is None:
                loss, gradient_R = cross_entropy(output_R, target_R)
            else:
                loss, real_gradient = cross_entropy(output_R[real_rows], target_R[real_rows])
                gradient_R = torch.zeros_like(output_R).index_copy_(0, real_rows, real_gradient)
            return loss, gradient_R, True

        leaf_R = output_R.requires_grad_()
        if real_rows is None:
            loss = self._objective.loss(leaf_R, target_R, count)
        else:
            loss = self._objective.loss(leaf_R[real_rows], target_R[real_rows], count)
        return loss.detach(), torch.autograd.grad(loss, leaf_R)[0], False

    def _verify_joint_loss(
        self,
        group: Group,
        output_R: Tensor,
        target_R: Tensor,
        client_rows: Sequence[slice],
        loss: Tensor,
        gradient_R: Tensor,
        used_cross_entropy: bool,
    ) -> None:
        """Check in a group's first step that the joint loss can replace each client's own, and mark them as verified.

        If all losses are known to be cross-entropy, no numbers are compared.

        Args:
            client_rows: The rows of each client in the output and the target.
            loss: The joint loss, from one call of the cohort's loss for all rows.
            gradient_R: Its gradient with respect to the output.
            used_cross_entropy: Whether the fast `cross_entropy` computed the joint loss.

        Raises:
            Unsuited: A client's loss differs from the joint loss.
        """
        objective = self._objective
        # Options are compared directly, because the first step may lack a class whose weight differs.
        for client in group.members:
            if not client.loss_verified and not client.objective.same_options(objective):
                raise Unsuited(f"the loss of {client.name} has other options than the cohort's")

        known_to_agree = used_cross_entropy and all(
            client.loss_verified or is_cross_entropy(client.objective.total) for client in group.members
        )
        if not known_to_agree:
            check_joint_loss(group.members, output_R, target_R, client_rows, loss, gradient_R)
            for client, rows in zip(group.members, client_rows, strict=True):
                if not client.loss_verified:
                    check_all_targets(client, objective, output_R[rows].detach())

        for client in group.members:
            client.loss_verified = True
        group.loss_verified = True


def _client_rows(step: GroupStep, width: int) -> list[slice]:
    """Return each active client's real rows in a step that has `width` rows per client, including padding."""
    return [slice(k * width, k * width + size) for k, size in enumerate(step.sizes)]


def _separate_losses(
    members: Sequence[Member],
    output_R: Tensor,
    target_R: Tensor,
    client_rows: Sequence[slice],
    counts: Sequence[float] | None,
) -> tuple[Tensor, Tensor]:
    """Call each active client's own loss on its rows. Return these losses, (A,), and their sum's gradient.

    `counts` has each client's denominator, unless these are their numbers of examples.
    """
    leaf_R = output_R.requires_grad_()
    losses: list[Tensor] = []
    for k, rows in enumerate(client_rows):
        losses.append(members[k].objective.loss(leaf_R[rows], target_R[rows], counts[k] if counts else None))
    loss_A = torch.stack(losses)
    return loss_A.detach(), torch.autograd.grad(loss_A.sum(), leaf_R)[0]


def _divide_by_counts(gradient_R: Tensor, counts: Sequence[float], width: int) -> None:
    """Divide the `width` rows of each client by its count, in place. A count of 0 leaves them unchanged."""
    if len(set(counts)) == 1:
        gradient_R /= counts[0] or 1
    else:
        count_A = move(torch.tensor([count or 1 for count in counts], dtype=gradient_R.dtype), gradient_R.device)
        trailing_ones = [1] * (gradient_R.ndim - 1)
        gradient_R /= count_A.repeat_interleave(width).view(-1, *trailing_ones)
