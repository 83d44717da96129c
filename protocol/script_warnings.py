"""The warnings about a script that reach its author. A site sends only a code and a place, so they hold no data.

Never rename a code, because runs store it.
"""

import re
from enum import Enum, unique
from typing import NamedTuple

MAX_WARNINGS = 20  # of one site in one run
# A line of the user's code, such as "train.py, line 7"; empty if there is none.
PLACE = r"^(?:[\w. -]{1,100}, line \d{1,6})?$"

WHY_UNMEASURABLE = (
    "the loop changes its batches before the model or its outputs before the loss, or they are not those of a "
    "classifier, a segmentation or a regression of one value"
)
_SYNCHRONIZE = (
    "call murmur.synchronize() once in each epoch, after its last step, and validate and save only after that call. "
    "With DDP, every process must call it"
)


def as_place(text: str) -> str:
    """Return a place as it may leave a site. That of a file with an unusual name is dropped."""
    return text if re.fullmatch(PLACE, text) else ""


class Wording(NamedTuple):
    subject: str
    problem: str
    remedy: str


@unique
class Warn(Enum):
    """The codes of warnings, with their wording."""

    OWN_SCALE = Wording(
        "data",
        "each site scales or transforms its data by its own statistics, so the sites may mean different things",
        "write murmur.shared(StandardScaler()), or murmur.shared(x.mean(0)) and murmur.shared(x.std(0))",
    )
    NEVER_FITTED = Wording(
        "data",
        "the estimator is not shared, because the code never calls its `fit`",
        "use `fit` instead of `partial_fit`, or share the pipeline that has it",
    )
    UNKNOWN_NAMES = Wording(
        "data",
        "the data has names that a shared value lacks, because they are new, rare, or not in the sample",
        "start a run with --renew-shared, or write the full list into the code",
    )
    ODD_COLUMN = Wording(
        "data",
        "a column is far from its values at the other sites",
        "let the staff check its place, its unit and its codes for missing values. Their log names it",
    )
    UNSHARED_PARAMETERS = Wording(
        "model",
        "the script trains parameters that are not in its model, so they stay at each site",
        "make them a part of the model, give murmur.epochs a list of all modules, or name them in `keep`",
    )
    USES_OWN_MODEL = Wording(
        "model", "the script uses this site's own model, because the round only ends with the epoch", _SYNCHRONIZE
    )
    TRAINS_AFTER_ROUND = Wording(
        "model",
        "the script trains after its round has ended, so its validation may not see the shared model",
        _SYNCHRONIZE,
    )
    COPIES_OWN_WEIGHTS = Wording(
        "model",
        "the script saves or loads weights that may be one site's own, from the middle of a round",
        "save only after an epoch's training, as with save_strategy=\"epoch\", or use the run's model",
    )
    NO_AVERAGING = Wording(
        "model",
        "Lightning's weight averaging would give each site its own model, so Murmur switches it off",
        "remove that callback",
    )
    NOT_MEASURED = Wording(
        "metrics",
        f"the run has no metrics from `test`, because {WHY_UNMEASURABLE}",
        "give murmur.epochs a function `evaluate` that returns them",
    )
    WITHHELD_MEAN = Wording(
        "metrics",
        "with auto, an epoch has several passes, and the script seems to divide a reported sum by the data set's "
        "length, so the run doesn't show it",
        "report a pair (sum, count), with the examples that the loop has counted",
    )
    UNSEEN_OVERRIDES = Wording(
        "training",
        "the script parses `key=value` words itself, so Murmur can't tell whether it uses the run's values",
        "check their names, or let Hydra, `OmegaConf.merge` or the flags of argparse take them",
    )
    NOT_TRAINED = Wording(
        "training",
        "the script has left its loop before a round's first step, so this site has sent no change",
        "move its `break` to the end of the loop",
    )
    NOT_CORRECTED = Wording(
        "training",
        "no optimizer of torch.optim has taken a step with dense gradients, so the run's strategy could not correct "
        "them",
        'use such an optimizer, or strategy.name = "fedavg"',
    )
    NOT_SGD = Wording(
        "training",
        "the run expects only SGD, so it can't correct the gradients of this site's other optimizer",
        "create every optimizer before the loop, use the same code at all sites, and start a new run",
    )
    NOT_REPEATED = Wording(
        "training",
        "auto can't repeat this script's data, so the model may learn less than on pooled data",
        "train each epoch in one loop over one DataLoader with a length, or give the script more epochs",
    )
    RESUMED = Wording(
        "training",
        "the script's loop does not start at its first epoch",
        "if it has resumed from a checkpoint of its own, move that file away",
    )
    SCHEDULE_ENDS_EARLY = Wording(
        "training",
        "the trainer's schedule ends before the steps that auto trains",
        "let the trainer create it, or take its steps from the trainer",
    )
    SCHEDULE_OF_OTHER_DATA = Wording(
        "training",
        "the restarted script has another number of batches than its schedule is for",
        "start a new run, if the model should end as planned",
    )
    MAY_TRAIN_AGAIN = Wording(
        "training",
        "the run fails at its end if this loop trains a second time",
        "write one loop over all epochs. For folds or seeds, start one run for each",
    )
    STOPPED_EARLY = Wording(
        "training",
        "the script has left its loop, as early stopping does, and has ended with the shared model of that round. One "
        "site can't end a run, so Murmur starts the script again for the other rounds",
        "to stop all sites together, set stop.metric and stop.patience instead",
    )
    DISPLACED = Wording(
        "training",
        "the script was restarted, because the site's memory was too small for it and the script or job of another "
        "run. It has lost the variables that don't survive a restart",
        "if its model depends on these, name them in `keep`, and start a new run",
    )
    ENDS_WITH_LAST = Wording(
        "training",
        "the script ends with the last version, because load_best_model_at_end is off in a simulation, with "
        "differential privacy, and if the sites' trainers differ",
        "take the best version from the run",
    )
    FAILS_AFTER_LOOP = Wording(
        "training", "the code after the script's loop has failed", "correct it. The run's model is not affected"
    )
