"""The usual settings of a training, which a site may open to runs without naming each.

Any other argument could select rows, as `--max-steps` and `--min-age` do, or remove a protection, as `--noise` does.
"""

import re

from .arguments import Value

_PART = r"((base|init|initial|start|min|max|peak|final|end|backbone|head|encoder|decoder|warmup|[gd])_)?"
_RATE = (
    rf"{_PART}(lr|learning_rate)(_(min|max|decay|gamma|steps?|step_size|schedule|scheduler|scheduler_type|[gd]))?"
    r"|(num_)?warmup(_(steps|epochs|iters|ratio))?|sched|scheduler|gamma|step_size"
)
_EPOCHS = r"((n|nb|num|max|total)_?)?(train_)?epochs?"
_OPTIMIZER = r"opt|optim|optimizer|momentum|betas?_?\d?|b[12]|(adam|opt)_(beta\d|eps|epsilon)"
_REGULARIZATION = (
    r"weight_decay|wd|l[12]|label_smoothing(_factor)?"
    r"|((attn|attention|hidden|embd|lora|classifier)_)?(dropout|drop_path)(_(rate|prob|p))?"
)
_MODEL_SIZE = (
    r"model|arch|width|depth|d_model|lora_(r|rank|alpha)|n?(hidden|embed|embedding|latent)(_?(size|dim|units))?"
    r"|(n|num)_?(hidden|hid|embd|units|filters)|(n|num)_?head|((n|num)_?)?(hidden_)?(layers?|heads|blocks)"
)
_SEED = r"((random|manual)_?)?seed"
# Only the batch size is usual in a section about data. Its seed or its width may select rows.
_DATA_SECTION = r"((data(set|_?module)?|(data_?|train_)?loader)\.((train|args|params)\.)*)?"
_BATCH = rf"{_DATA_SECTION}((per_device_)?(train_)?(mini_?)?batch(_?size)?|bs)"
_SECTION = (  # as in "optimizer.lr"
    r"((model|module|arch|net|network|optim|optimizer|(lr_)?scheduler|train|trainer|training|args|h?params)\.)*"
)
_USUAL = "|".join((_RATE, _EPOCHS, _OPTIMIZER, _REGULARIZATION, _MODEL_SIZE, _SEED, _BATCH))


def is_usual(name: str) -> bool:
    return _matches(_USUAL, name)


def is_batch_size(name: str) -> bool:
    return _matches(_BATCH, name)


def is_epochs(name: str) -> bool:
    return _matches(_EPOCHS, name)


def is_learning_rate(name: str) -> bool:
    return _matches("((base|init|initial|start|max|peak)_)?(lr|learning_rate)", name)


def why_unusual(name: str, value: Value, min_people: int) -> str:
    """Return what a usual argument takes instead of a value that could give a few rows a step; "" if it is harmless."""
    is_whole = not isinstance(value, str) and value == int(value)
    if is_batch_size(name) and not (is_whole and int(value) >= min_people):
        return f"at least {min_people}"
    return "a whole number" if is_epochs(name) and not is_whole else ""


def _matches(pattern: str, name: str) -> bool:
    return re.fullmatch(f"{_SECTION}({pattern})", name, re.IGNORECASE) is not None
