"""In the second half of `auto`'s rounds, BatchNorm trains with the shared statistics instead of each batch's.

A batch's statistics remove what sets a site apart, such as its scanner. The final model has only the shared ones, so it
must learn to do without that help.

Source: Zhong et al. 2023, "Making Batch Normalization Great in Federated Deep Learning", arXiv:2303.06530.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor, nn

from murmur.protocol.tensors import read_layout

from ..model.tensor_file import TensorFile
from ..parallel.batch_norm import batch_norms
from ..task.job import Job

_MEAN = "running_mean"
_VARIANCE = "running_var"


def layers_to_freeze(model: nn.Module, tensors: Mapping[str, Tensor], job: Job) -> list[nn.Module]:
    """Return the layers that use the shared statistics in a job. Those whose statistics stay at the site never do.

    Args:
        tensors: The model's buffers at least, by their names in a version.
    """
    if not job.timetable.shares_statistics(job.round):
        return []
    sent = {id(tensors[spec.name]) for spec in read_layout(job.model).tensors if spec.name in tensors}
    return [layer for layer in batch_norms(model) if id(layer.running_var) in sent]


def widen_variances(tensors: Mapping[str, Tensor], job: Job) -> None:
    """Before the statistics freeze, add the site's distance from the shared mean to each variance.

    The mean of the sites' variances then includes the variance between the sites, as that of pooled data does.
    """
    is_last_of_own = job.round == job.timetable.own_statistics_rounds
    if not is_last_of_own or job.round == 1:  # a first model's means may be far from any site's
        return

    version = TensorFile(job.model, read_layout(job.model))
    for name, variance in tensors.items():
        mean_name = name.removesuffix(_VARIANCE) + _MEAN
        if name.endswith(_VARIANCE) and name in version and mean_name in version:
            distance = tensors[mean_name] - version[mean_name].to(variance.device)
            variance.data += distance.square()
