"""What has taken effect in a script's training: its optimizer, its batch size, and the versions of its libraries.

Sites compare these instead of their settings files, which rightly differ, in paths for example.
"""

import re
from collections.abc import Iterable

OPTIMIZER = "optimizer"
BATCH_SIZE = "batch_size"
OF_OPTIMIZER = ("lr", "momentum", "nesterov", "beta1", "beta2", "eps", "weight_decay", "amsgrad")
NAMES = (OPTIMIZER, *OF_OPTIMIZER, BATCH_SIZE)
COMPUTED = ""  # stands for a value that the site doesn't show
MAX_VALUES = 4  # of one setting, as for several parameter groups
# By module, as their users call them.
LIBRARIES = {
    **{name: name for name in ("torch", "torchvision", "timm", "monai", "lightning", "transformers", "peft")},
    "pytorch_lightning": "pytorch-lightning",
    "sklearn": "scikit-learn",
    **{name: name for name in ("accelerate", "opacus", "numpy", "pandas")},
}

Observed = dict[str, list[float | str]]

_NUMBER = re.compile(r"(?<![\w.])(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?")
_OPTIMIZERS = "Adadelta Adafactor Adagrad Adam Adamax AdamW ASGD LBFGS Muon NAdam RAdam RMSprop Rprop SGD SparseAdam"
_DEFAULTS = (0.0, 1.0, 8.0, 0.01, 0.002, 0.001, 5e-5, 1e-6, 1e-8, 1e-10, 0.9, 0.999)  # of torch and of Trainer
# A setting with this value is left out, because few people would name it.
_UNREMARKABLE = {
    "momentum": 0,
    "nesterov": 0,
    "beta1": 0.9,
    "beta2": 0.999,
    "eps": 1e-8,
    "weight_decay": 0,
    "amsgrad": 0,
}


def shown_settings(observed: Observed, texts: Iterable[str]) -> dict[str, str]:
    """Return what may leave a site: the values that its code, its settings or its command line spell out.

    Any other value is `COMPUTED`, because `lr = 1 / len(rows)` would give the site's size.
    """
    text = "\n".join((*texts, _OPTIMIZERS))
    written = {*_DEFAULTS, *map(float, _NUMBER.findall(text)), *re.findall(r"[a-z_]\w{0,39}", text.lower(), re.ASCII)}

    shown: dict[str, str] = {}
    for name in NAMES:
        values = observed.get(name, [])[:MAX_VALUES]
        if not values or values == [_UNREMARKABLE.get(name)]:
            continue
        is_written = all((value.lower() if isinstance(value, str) else value) in written for value in values)
        texts_of_values = (value if isinstance(value, str) else f"{value:g}" for value in values)
        shown[name] = "/".join(texts_of_values) if is_written else COMPUTED
    return shown
