"""How `volumes` trains and measures: patches, a sliding window, the loss and the Dice score.

B = examples, C = channels, K = classes with the background, X, Y, Z = voxels, V = all voxels, N = voxels of a mask,
S = the fields of `Sums`
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from ..options import library
from ..reading.examples import Array
from .whole_scans import logits_by_plane

IGNORED = 255  # the class of voxels that nobody has drawn: they count in no loss and no score
AXES = ("left-right", "back-front", "foot-head")


class Sums(NamedTuple):
    """What the loss and the Dice score need of some examples: sums over their drawn voxels, each as (B, K)."""

    true_voxels: Tensor
    probability: Tensor
    true_probability: Tensor  # of the voxels that have the class
    true_log_probability: Tensor
    predicted_voxels: Tensor
    correct_voxels: Tensor


class Windows(nn.Module):
    """A network for patches that covers any other volume with overlapping ones."""

    def __init__(self, network: nn.Module, patch: tuple[int, ...]) -> None:
        super().__init__()
        self.network = network
        self.patch = patch

    def forward(self, inputs: Tensor | dict[str, Tensor]) -> Tensor:
        """Return the logits of images. For images with their masks, return only the (B, S, K) `Sums`."""
        if isinstance(inputs, Tensor):
            return self._logits(inputs)
        return torch.stack([*map(self._sums_of_scan, inputs["image"], inputs["mask"], strict=False)])

    def _sums_of_scan(self, image_CXYZ: Tensor, mask_XYZ: Tensor) -> Tensor:
        planes = zip(logits_by_plane(self.network, image_CXYZ, self.patch), mask_XYZ, strict=True)
        by_plane = [torch.cat(sums_of(logits_KYZ[None], mask_YZ[None])) for logits_KYZ, mask_YZ in planes]
        return torch.stack(by_plane).sum(0, dtype=torch.float64)

    def _logits(self, image_BCXYZ: Tensor) -> Tensor:
        if image_BCXYZ.shape[2:] == self.patch:
            return self.network(image_BCXYZ)
        slide = library("monai.inferers").sliding_window_inference
        return slide(image_BCXYZ, self.patch, 1, self.network, overlap=0.5, mode="gaussian")


class Patches(Dataset[tuple[Tensor, Tensor]]):
    """One example for each case: a random patch, a third of them centered on the mask, or the whole case."""

    def __init__(
        self, cases: Sequence[Sequence[Array]], patch: tuple[int, ...] | None, flipped_axes: Sequence[int] = ()
    ) -> None:
        """Each case has an image (C, X, Y, Z), a mask (X, Y, Z), and some positions in the mask (N, 3)."""
        self.cases = cases
        self.patch = patch
        self.flipped_axes = flipped_axes

    def __len__(self) -> int:
        return len(self.cases)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        """Return a case's image and mask: all of them, or a random patch that is padded with zeros where needed."""
        image_CXYZ, mask_XYZ, foreground_N3 = self.cases[index]
        if self.patch is None:
            return torch.tensor(image_CXYZ), torch.tensor(mask_XYZ).long()

        slack = np.subtract(mask_XYZ.shape, self.patch)
        start = np.minimum(slack, 0) + (torch.rand(3).numpy() * (abs(slack) + 1)).astype(int)
        if len(foreground_N3) and torch.rand(()) < 1 / 3:
            center = foreground_N3[int(torch.randint(len(foreground_N3), ()))]
            start = center - np.array(self.patch) // 2
        image, mask = _cut_patch(image_CXYZ, mask_XYZ, start, self.patch)

        axes = [axis for axis in self.flipped_axes if torch.rand(()) < 1 / 2]
        return image.flip([1 + axis for axis in axes]), mask.flip(axes)


class FixedPatches(Dataset[tuple[Tensor, Tensor]]):
    """One example for each case, which is the same in every round: the patch around a voxel of its mask."""

    def __init__(self, cases: Sequence[Sequence[Array]], patch: tuple[int, ...]) -> None:
        self.cases = cases
        self.patch = patch

    def __len__(self) -> int:
        return len(self.cases)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        image_CXYZ, mask_XYZ, foreground_N3 = self.cases[index]
        center = foreground_N3[len(foreground_N3) // 2] if len(foreground_N3) else np.array(mask_XYZ.shape) // 2
        return _cut_patch(image_CXYZ, mask_XYZ, center - np.array(self.patch) // 2, self.patch)


class WholeScans(Dataset[tuple[dict[str, Tensor], Tensor]]):
    """Whole cases whose input has the mask too, so that `Windows` returns sums instead of gigabytes of logits."""

    def __init__(self, cases: Sequence[Sequence[Array]]) -> None:
        self.cases = cases

    def __len__(self) -> int:
        return len(self.cases)

    def __getitem__(self, index: int) -> tuple[dict[str, Tensor], Tensor]:
        image_CXYZ, mask_XYZ, _ = self.cases[index]
        mask = torch.tensor(mask_XYZ)
        return {"image": torch.tensor(image_CXYZ), "mask": mask}, mask


def sums_of(output: Tensor, mask: Tensor) -> Sums:
    """Return the sums for an output of `Windows`. The mask has the class of each voxel, or IGNORED."""
    if output.ndim == 3:
        return Sums(*output.unbind(1))

    class_count = output.shape[1]
    log_probabilities_BKV = output.float().flatten(2).log_softmax(1)
    true_BKV = _one_hot(mask, class_count)
    probabilities_BKV = log_probabilities_BKV.exp() * _is_drawn(mask)
    predicted_BKV = _one_hot(output.max(1).indices, class_count) & _is_drawn(mask)
    return Sums(
        true_voxels=true_BKV.sum(2),
        probability=probabilities_BKV.sum(2),
        true_probability=(probabilities_BKV * true_BKV).sum(2),
        true_log_probability=(log_probabilities_BKV * true_BKV).sum(2),
        predicted_voxels=predicted_BKV.sum(2),
        correct_voxels=(predicted_BKV & true_BKV).sum(2),
    )


def dice_and_cross_entropy(output: Tensor, mask_BXYZ: Tensor, class_weights: Sequence[float]) -> Tensor:
    """Return the sum over the patches of cross entropy plus the soft Dice loss of the classes but the background.

    Each patch has its own loss, so that processes and micro-batches can divide a batch. Source of the Dice loss:
    Milletari et al. 2016, "V-Net: Fully Convolutional Neural Networks for Volumetric Medical Image Segmentation".
    Here, the denominator is not squared, and adding 1 keeps the ratio defined for a class that a patch lacks.

    Args:
        output: That of `Windows`.
        mask_BXYZ: The class of each voxel, or IGNORED.
        class_weights: The weight in the cross entropy of each class but the background; empty if all have 1.
    """
    sums = sums_of(output, mask_BXYZ)
    dice_BK = (2 * sums.true_probability + 1) / (sums.probability + sums.true_voxels + 1)
    dice_loss_B = 1 - dice_BK[:, 1:].mean(1)

    weights_K = torch.tensor([1.0, *class_weights]).to(mask_BXYZ.device, non_blocking=True) if class_weights else 1.0
    log_likelihood_B = (sums.true_log_probability * weights_K).sum(1)
    total_weight_B = (sums.true_voxels * weights_K).sum(1)
    cross_entropy_B = -log_likelihood_B / total_weight_B.where(total_weight_B > 0, 1)  # a patch may have no drawn voxel
    return (dice_loss_B + cross_entropy_B).sum()


def dice_terms(output: Tensor, mask_BXYZ: Tensor) -> tuple[Tensor, Tensor]:
    """Return the (B, K) numerators and denominators of the Dice scores. Those of the background are 0."""
    sums = sums_of(output, mask_BXYZ)
    overlaps_BK = 2 * sums.correct_voxels
    sizes_BK = sums.predicted_voxels + sums.true_voxels
    return F.pad(overlaps_BK[:, 1:], (1, 0)), F.pad(sizes_BK[:, 1:], (1, 0))


def dice_of_cases(output: Tensor, mask_BXYZ: Tensor) -> Tensor:
    """Return each case's mean Dice score over the classes in its mask or its prediction, without the background.

    A case that has no such class gets NaN.
    """
    overlaps_BK, sizes_BK = dice_terms(output, mask_BXYZ)
    return (overlaps_BK / sizes_BK).nanmean(1)


def _cut_patch(image_CXYZ: Array, mask_XYZ: Array, start: Array, patch: Sequence[int]) -> tuple[Tensor, Tensor]:
    """Return the patch whose first voxel is closest to `start`, padded with zeros where needed."""
    # On an axis where the volume is smaller than the patch, slack and start are negative, and the patch surrounds it.
    slack = np.subtract(mask_XYZ.shape, patch)
    start = np.clip(start, np.minimum(slack, 0), np.maximum(slack, 0))

    inside = tuple(slice(max(first, 0), first + length) for first, length in zip(start, patch, strict=True))
    before_and_after = np.maximum(0, np.stack([-start, start - slack], 1))
    padding = before_and_after[::-1].ravel().tolist()  # F.pad begins with the last axis
    image = F.pad(torch.tensor(image_CXYZ[..., *inside]), padding)
    mask = F.pad(torch.tensor(mask_XYZ[..., *inside]), padding)
    return image, mask.long()


def _is_drawn(mask_BXYZ: Tensor) -> Tensor:
    """Return whether each voxel counts, with the shape (B, 1, V)."""
    return mask_BXYZ.flatten(1)[:, None] != IGNORED


def _one_hot(mask_BXYZ: Tensor, class_count: int) -> Tensor:
    """Return whether each voxel has each class, with the shape (B, K, V)."""
    return mask_BXYZ.flatten(1)[:, None] == torch.arange(class_count, device=mask_BXYZ.device)[:, None]
