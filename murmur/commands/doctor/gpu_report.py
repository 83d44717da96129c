"""The GPU part of `murmur doctor`: tries a training, judges it, and describes the machine for a bug report."""

import platform
from dataclasses import asdict, dataclass, field
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from typing import TYPE_CHECKING

from murmur import __version__
from murmur.clients.checks.gpu_load import describe_busy_gpus
from murmur.engine.machine.gpus import Cuda, find_cuda
from murmur.engine.task.check_result import CheckResult, Report, green, red, yellow
from murmur.protocol.errors import MurmurError

if TYPE_CHECKING:
    from murmur.clients.checks.gpu_trial import Measurement
    from murmur.engine.compute.precision import Precision

SUBJECT = "GPU training"
BF16_CAPABILITY = (8, 0)  # older GPUs only emulate bf16
SLOW_RATIO = 0.25  # of a bare loop's speed; the trial's model is so small that the trainer's own work weighs most
BUSY_REMEDY = (
    "try again when they are free (murmur client stop pauses an agent), or name others in CUDA_VISIBLE_DEVICES"
)
NCCL_REMEDY = (
    "try one GPU with CUDA_VISIBLE_DEVICES=0. If that works, NCCL can't connect the GPUs: try NCCL_P2P_DISABLE=1, and "
    "set it for the agent if it helps; give containers --shm-size=2g"
)
DRIVER_REMEDY = "check nvidia-smi, and that this build of PyTorch supports the GPU; otherwise report it as a bug"


@dataclass(frozen=True, kw_only=True, slots=True)
class Gpu:
    """What a bug report says about one GPU."""

    name: str
    capability: tuple[int, int]
    memory_bytes: int


@dataclass(kw_only=True, slots=True)
class GpuReport:
    """The facts for a bug report. They contain no names of hosts or users, no paths, and no text of an error.

    Attributes:
        versions: The version of each piece of software, by its name.
        gpus: Those that torch can use, from cuda:0 on.
        outcome: How the trial ended, in a few words.
        measurements: Its result in each precision, if it finished.
    """

    versions: dict[str, str]
    gpus: list[Gpu]
    outcome: str = "not tried: PyTorch can't use the GPUs"
    measurements: list[Measurement] = field(default_factory=list["Measurement"])

    def to_text(self) -> str:
        rows = list(self.versions.items())
        for index, gpu in enumerate(self.gpus):
            major, minor = gpu.capability
            rows.append(
                (f"cuda:{index}", f"{gpu.name}, capability {major}.{minor}, {gpu.memory_bytes / 2**30:.1f} GiB")
            )
        rows.append(("training", self.outcome))
        lines = [f"{label:<10}{value}" for label, value in rows]

        if self.measurements:
            lines += ["", "precision  steps  difference  limit  examples/s  bare loop  ratio"]
        for row in self.measurements:
            accuracy = f"{row.precision:<9}  {row.steps:>5}  {row.difference:>10.1e}  {row.limit:>5}"
            speed = f"{row.examples_per_s:>10,.0f}  {row.bare_examples_per_s:>9,.0f}  {row.speed_ratio:>5.2f}"
            lines.append(f"{accuracy}  {speed}")
        return "\n".join(lines)


def examine_gpus(report: Report) -> GpuReport | None:
    """Try a training on this machine's GPUs, and add its results and the fact "gpu" to the report.

    Returns:
        The facts for a bug report; None on a machine without GPUs or without torch.
    """
    if find_spec("torch") is None:
        return None
    cuda = find_cuda()
    if not (cuda.names or cuda.is_unusable):
        return None

    gpu_report = GpuReport(versions=_read_versions(cuda), gpus=[_read_gpu(index) for index in range(len(cuda.names))])
    if gpu_report.gpus:
        report.add(*_try_training(gpu_report))
    report.facts["gpu"] = asdict(gpu_report)
    return gpu_report


def _try_training(gpu_report: GpuReport) -> list[CheckResult]:
    """Run the trial unless the GPUs are in use, write its outcome into the report, and return the findings."""
    from murmur.clients.checks import gpu_trial
    from murmur.clients.trainer.trainer import TrainerFailed

    gpus = gpu_report.gpus
    if busy := describe_busy_gpus([_read_uuid(index) for index in range(len(gpus))]):
        gpu_report.outcome = "not tried: the GPUs are in use"
        return [yellow(SUBJECT, f"not tried, because {'; '.join(busy)}", BUSY_REMEDY)]

    precisions: list[Precision] = ["fp32", "fp16"]
    if all(gpu.capability >= BF16_CAPABILITY for gpu in gpus):
        precisions.append("bf16")
    remedy = NCCL_REMEDY if len(gpus) > 1 else DRIVER_REMEDY

    try:
        measurements = gpu_trial.measure_training(len(gpus), precisions)
    except TimeoutError:
        gpu_report.outcome = f"not finished after {gpu_trial.TIME_LIMIT_S:.0f} s"
        return [red(SUBJECT, gpu_report.outcome, remedy)]
    except TrainerFailed as failure:
        # A GPU in the mode "exclusive process" refuses a second program with these words.
        if failure.code == "out_of_memory" or "busy or unavailable" in failure.detail:
            gpu_report.outcome = "not finished: the GPUs are full or in use"
            return [yellow(SUBJECT, gpu_report.outcome, BUSY_REMEDY)]
        gpu_report.outcome = f"failed in rank {failure.rank}: {failure.kind}"
        return [red(SUBJECT, failure.headline, remedy if "NCCL" in failure.detail else DRIVER_REMEDY)]
    except MurmurError as error:
        gpu_report.outcome = f"failed: {error.code}"
        return [red(SUBJECT, error.detail, DRIVER_REMEDY)]

    verdict = "equals" if all(measurement.is_correct for measurement in measurements) else "DIFFERS from"
    layout = f"DDP on {len(gpus)} GPUs" if len(gpus) > 1 else "one GPU"
    gpu_report.outcome = f"{layout}; the update {verdict} the CPU's"
    gpu_report.measurements = measurements
    return [judge(measurement) for measurement in measurements]


def judge(measurement: Measurement) -> CheckResult:
    """Return an error for a wrong update, and a warning for a trainer that is far slower than a bare loop."""
    subject = f"{SUBJECT} {measurement.precision}"
    difference = f"{measurement.difference:.1e} (limit {measurement.limit})"
    if not measurement.is_correct:
        remedy = "don't train on these GPUs yet: try each alone with CUDA_VISIBLE_DEVICES, and report it as a bug"
        return red(subject, f"the update differs from the CPU's by {difference}", remedy)

    message = f"equals the CPU's within {difference}, at {measurement.speed_ratio:.0%} of a bare loop's speed"
    if measurement.speed_ratio < SLOW_RATIO:
        return yellow(subject, message, "try again when the machine is idle; if it stays so slow, report it as a bug")
    return green(subject, message)


def _read_versions(cuda: Cuda) -> dict[str, str]:
    import torch
    from torch.cuda import nccl

    has_nccl = bool(cuda.names) and torch.distributed.is_nccl_available()
    return {
        "Murmur": __version__,
        "Python": f"{platform.python_version()}, {platform.system()} {platform.machine()}",
        "torch": str(torch.__version__),
        "CUDA": cuda.built_for or "none",
        "cuDNN": _read_cudnn_version(),
        "NCCL": ".".join(map(str, nccl.version())) if has_nccl else "none",
        "Triton": _read_triton_version(),
        "driver": cuda.driver or "unknown",
    }


def _read_cudnn_version() -> str:
    import torch

    try:
        return str(torch.backends.cudnn.version() or "none")
    except RuntimeError:  # torch has loaded another version than its own, or one that is too new for the GPU
        return "incompatible"


def _read_triton_version() -> str:
    try:
        return version("triton")
    except PackageNotFoundError:
        return "none"


def _read_gpu(index: int) -> Gpu:
    import torch

    properties = torch.cuda.get_device_properties(index)
    capability = (properties.major, properties.minor)
    return Gpu(name=properties.name, capability=capability, memory_bytes=properties.total_memory)


def _read_uuid(index: int) -> str:
    import torch

    return str(torch.cuda.get_device_properties(index).uuid)
