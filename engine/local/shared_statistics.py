"""In the second half of `auto`'s rounds, BatchNorm trains with the shared statistics instead of each batch's.

A batch's statistics remove what sets a site apart, such as its scanner. The final model has only the shared ones, so it
must learn to do without that help.

Source: Zhong et al. 2023, "Making Batch Normalization Great in Federated Deep Learning", arXiv:2303.06530.
"""

from collections.abc import Mapping

from torch import Tensor, nn

from murmur.protocol.tensors import read_layout

from ..model.tensor_file import TensorFile
from ..parallel.batch_norm import batch_norms
from ..task.job import Job


def layers_to_freeze(model: nn.Module, tensors: Mapping[str, Tensor], job: Job) -> list[nn.Module]:
    """Return the layers that use the shared statistics in a job. Those whose statistics stay at the site never do.

    Args:
        tensors: The model's buffers at least, by their names in a version.
    """
    if not job.timetable.shares_statistics(job.round):
        return []
    return [*_shared_layers(model, tensors, job)]


def is_last_round_before_freeze(job: Job) -> bool:
    """Return whether the version has statistics of BatchNorm that freeze after this job."""
    if job.round != job.timetable.own_statistics_rounds:
        return False
    return any(spec.name.endswith("running_mean") for spec in read_layout(job.model).tensors)


def widen_variances(model: nn.Module, tensors: Mapping[str, Tensor], job: Job) -> None:
    """Before the statistics freeze, add the site's squared distance from the shared mean to each variance.

    The mean of the sites' variances then includes the variance between the sites, as that of pooled data does.
    """
    if job.round != job.timetable.own_statistics_rounds:
        return

    version = TensorFile(job.model, read_layout(job.model))
    for layer, mean_name in _shared_layers(model, tensors, job).items():
        own_mean = layer.get_buffer("running_mean")
        distance = own_mean - version[mean_name].to(own_mean.device)
        layer.get_buffer("running_var").data.add_(distance.square())


def _shared_layers(model: nn.Module, tensors: Mapping[str, Tensor], job: Job) -> dict[nn.Module, str]:
    """Return the BatchNorm layers whose statistics the version has, each with the name of its mean."""
    names = {id(tensors[spec.name]): spec.name for spec in read_layout(job.model).tensors if spec.name in tensors}
    return {layer: names[id(layer.running_mean)] for layer in batch_norms(model) if id(layer.running_mean) in names}
