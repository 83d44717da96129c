"""Every function of a library that Murmur replaces in a script's process, and every private name that it reads."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from enum import Enum
from importlib import metadata
from pkgutil import resolve_name
from typing import NamedTuple

from murmur.protocol.errors import OperatorError

from ...task.replacing import replacing

# The releases with which the tests of this release have run.
TESTED = {
    "torch": "2.16",
    "lightning": "2.6",
    "transformers": "5.27",
    "scikit-learn": "1.10",
    "opacus": "1.6",
    "pandas": "3.1",
    "hydra-core": "1.4",
    "omegaconf": "2.4",
}
_BATCH_NORM = "torch.nn.modules.batchnorm._BatchNorm"


class Target(NamedTuple):
    """What a patch replaces, when, and why. An `owner` without a dot is a class that only the script has."""

    owner: str
    name: str
    when: str
    reason: str
    library: str = "torch"


class Patch(Enum):
    BACKWARD = Target("torch.autograd", "backward", "always", "gives the training loss")
    LOSS_SCALE = Target("torch.amp.GradScaler", "scale", "always", "gives that loss before fp16 scales it")
    SAVE = Target("torch", "save", "always", "keeps a trial from replacing checkpoints")
    SAVE_TENSORS = Target(
        "safetensors.torch", "save_file", "for a first model", "shows what save_pretrained writes", "safetensors"
    )
    INIT_GROUP = Target("torch.distributed", "init_process_group", "always", "joins the site's processes")
    INIT_MESH = Target("torch.distributed.device_mesh", "init_process_group", "always", "the same for a device mesh")
    DESTROY_GROUP = Target("torch.distributed", "destroy_process_group", "always", "keeps the group for later rounds")
    DDP = Target("torch.nn.parallel.DistributedDataParallel", "__init__", "always", "creates a missing group")
    SPAWN = Target("torch.multiprocessing", "spawn", "always", "uses the site's processes instead of new ones")
    START_METHOD = Target("torch.multiprocessing", "set_start_method", "always", "allows it after Murmur's own call")
    START_PROCESS = Target("multiprocessing.process.BaseProcess", "start", "always", "refuses own ranks", "python")
    COUNT_GPUS = Target("torch.cuda", "device_count", "with a GPU", "counts only the GPUs that have a process")
    START_GPU = Target("torch.cuda", "_lazy_init", "in a simulation", "first copies the process for other clients")
    FILE_STATUS = Target("os", "stat", "in a simulation", "hides other clients' checkpoints from a start", "python")

    LOADER_ITER = Target("loader", "__iter__", "always", "ends a round, and repeats the data")
    LOADER_LEN = Target("loader", "__len__", "always", "follows the repeated data")
    DATASET_LEN = Target("dataset", "__len__", "with auto", "shows a mean that the repeated data makes too high")
    JOIN_ENTER = Target("torch.distributed.algorithms.Join", "__enter__", "with DDP", "notices uneven inputs")
    JOIN_EXIT = Target("torch.distributed.algorithms.Join", "__exit__", "with DDP", "ends a round after them")
    SET_MODE = Target("torch.nn.Module", "train", "in a plain loop", "warns of a validation of the site's own model")
    NORM_MODE = Target(_BATCH_NORM, "train", "with auto", "keeps the shared statistics")
    NORM_RESET = Target(_BATCH_NORM, "reset_running_stats", "with auto", "lets the script measure them anew")
    STATE_DICT = Target("torch.nn.Module", "state_dict", "always", "warns of a checkpoint of the site's own model")
    COPY = Target("torch.nn.Module", "__getstate__", "always", "the same for a copy")
    LOAD = Target("torch.nn.Module", "load_state_dict", "always", "warns when such a checkpoint is loaded")
    SCHEDULER = Target("scheduler", "step", "always", "stretches a schedule that is for one pass")
    OPEN = Target("builtins", "open", "in a trial", "keeps a saved scaler, and reads an old model's files", "python")
    MODULE_CODE = Target(
        "importlib.machinery.SourceFileLoader", "get_code", "for an old model", "imports its own modules", "python"
    )
    NEW_GROUP = Target("torch.optim.Optimizer", "add_param_group", "always", "gives the optimizer's settings")
    PARSE_ARGUMENTS = Target(
        "argparse.ArgumentParser", "parse_known_args", "before the loop", "gives the arguments' values", "python"
    )
    COMPOSE = Target("hydra._internal.hydra.Hydra", "compose_config", "before the loop", "the same", "hydra-core")
    MERGE = Target("omegaconf.OmegaConf", "merge", "before the loop", "the same", "omegaconf")
    NEW_LOADER = Target("torch.utils.data.DataLoader", "__init__", "with a part of the data", "gives it these rows")
    BATCHES = Target("torch.utils.data.BatchSampler", "__iter__", "always", "fills and shuffles a masked round's")
    POISSON_BATCHES = Target("sampler", "__iter__", "with Opacus", "gives the real rate of sampling", "opacus")
    NEXT_BATCH = Target(
        "torch.utils.data.dataloader._BaseDataLoaderIter",
        "__next__",
        "in a trial",
        "shortens the trial, and compares the batches with the model's inputs",
    )
    MIXUP = Target("numpy.random", "beta", "in a trial", "leaves a batch unmixed", "numpy")
    FORWARD = Target("model", "forward", "in a trial", "shows the model's inputs and outputs")
    UNIQUE = Target("numpy", "unique", "before the loop", "shows the codes of classes", "numpy")
    FACTORIZE = Target("pandas", "factorize", "before the loop", "shows the codes of categories", "pandas")
    CODES = Target("categories", "codes", "before the loop", "the same", "pandas")
    DUMMIES = Target("pandas", "get_dummies", "before the loop", "the same", "pandas")
    TABLE_VALUES = Target("pandas.DataFrame", "values", "before the loop", "shows the order of columns", "pandas")
    TABLE_TO_NUMPY = Target("pandas.DataFrame", "to_numpy", "before the loop", "the same", "pandas")
    TABLE_AS_ARRAY = Target("pandas.DataFrame", "__array__", "before the loop", "the same", "pandas")

    LIGHTNING_FIT = Target("fit_loop", "run", "with Lightning", "leaves the loop when the run ends", "lightning")
    LIGHTNING_LOADER = Target(
        "strategy", "process_dataloader", "with Lightning", "gives it the true length", "lightning"
    )
    TRAINER_LOADER = Target("trainer", "get_train_dataloader", "with Trainer", "the same", "transformers")
    # `engine/shared/fits.py` installs this one, for tasks too.
    FIT = Target("estimator", "fit", "if it imports sklearn", "warns of a scaler that is not shared", "scikit-learn")

    def replaced_by(self, replacement: Callable[..., object], owner: object = None) -> AbstractContextManager[None]:
        """Return a context in which calls go to `replacement(original, *arguments)`.

        Raises:
            OperatorError: The installed library lacks the function.
        """
        target = self.value
        try:
            owner = resolve_name(target.owner) if owner is None else owner
            getattr(owner, target.name)
        except AttributeError, ImportError:
            raise OperatorError(has_changed(target.library, f"{target.owner}.{target.name}")).without_data() from None
        return replacing(owner, target.name, replacement)


# The further private members of a trainer that Murmur reads.
LIGHTNING_MEMBERS = (
    "fit_loop.epoch_progress",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress",
    "fit_loop.epoch_loop.manual_optimization.optim_step_progress",
    "fit_loop.epoch_loop.val_loop",
    "fit_loop._combined_loader",
    "fit_loop._data_fetcher",
    "_logger_connector._callback_metrics",
)


def missing_member(trainer: object, paths: Iterable[str]) -> str:
    """Return the first of these members that a trainer lacks, or ""."""
    for path in paths:
        owner = trainer
        for name in path.split("."):
            if not hasattr(owner, name):
                return path
            owner = getattr(owner, name)
    return ""


def has_changed(library: str, member: str) -> str:
    """Return the message for a library that lacks something which Murmur uses."""
    try:
        installed = f"{library} {metadata.version(library)}"
    except metadata.PackageNotFoundError:  # Lightning has a second package
        installed = library
    return f"{installed} has no {member}, which Murmur needs: install {library} {TESTED[library]}"
