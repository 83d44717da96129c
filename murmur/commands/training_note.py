"""What `up` and `simulate` say about the optimizer and the precision, which often explain a poor model."""

from murmur.commands.output import out, plain
from murmur.commands.run.report import print_settings
from murmur.engine.compute.devices import default_device
from murmur.engine.compute.precision import resolve_precision
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.provenance import Provenance
from murmur.web.run.settings import RunSettings


def print_training(optimizer: str, recipe: Recipe, provenance: Provenance | None) -> None:
    """Print how sites train, and how to change it. `optimizer` is empty for a task that trains by itself."""
    if not optimizer:
        if provenance:
            print_settings(RunSettings(recipe, provenance), out)
        return

    train = recipe.train
    precision = resolve_precision(train.precision, default_device())

    settings = ["train.lr=RATE"] if train.sets("optimizer") else ["train.optimizer=Adam", "train.lr=0.001"]
    if train.precision != "auto":
        settings.append("train.precision=auto")
    elif precision != "fp32":  # otherwise the hardware has nothing faster
        settings.append("train.precision=fp32")
    options = " ".join(f"--set {setting}" for setting in settings)
    hint = f"Change them with {options}, or in the task's optimizer(model)."
    out.print(f"Optimizer: {plain(optimizer)}. Precision: {precision}. [dim]{hint}[/]", soft_wrap=True)
