"""Says why a recipe or a model rules out training clients together."""

import torch

from murmur.engine.compute.precision import resolve_precision
from murmur.engine.compute.undo import untraced
from murmur.engine.model.side_effects import ModelState, has_hooks
from murmur.engine.parallel.whole_model import WholeModel
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.base import Section
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import Layout

from ..base import Unsuited
from .batch_norm import check_batch_norms, without_running_statistics
from .client_parameters import ELEMENTWISE
from .examples import Member

# The supported settings in [train] and in the recipe. If any other differs from its default, another backend is used.
_TRAIN_SETTINGS = frozenset(
    {
        "epochs",
        "steps",
        "batch_size",
        "drop_last",
        "micro_batch",
        "optimizer",
        "lr",
        "optimizer_options",
        "clip_norm",
        "precision",
        "wire",
        "overrides",
        "flower",
    }
)
_RECIPE_SETTINGS = frozenset(
    {
        "name",
        "description",
        "tags",
        "task",
        "rounds",
        "seed",
        "metrics",
        "directions",
        "totals",
        "stop",
        "cohort",
        "strategy",
        "train",
        "parallel",
        "secure",
        "dp",
    }
)


def check_settings(recipe: Recipe, layout: Layout, device: torch.device) -> None:
    """Raise Unsuited, with the reason for the user, for a setting or a parameter's type that is not supported."""
    train = recipe.train
    if recipe.selects_by:  # a validation metric selects the best version
        raise Unsuited(f"validation data is measured one client at a time ({recipe.selects_by})")
    if recipe.dp.mode == "local":
        raise Unsuited('the gradient of each example is clipped (dp.mode = "local")')
    if resolve_precision(train.precision, device) != "fp32":
        raise Unsuited(f'the precision is fp32 there, not "{train.precision}" (train.precision)')
    if train.optimizer not in ELEMENTWISE:
        raise Unsuited(f"torch.optim.{train.optimizer} looks at a whole tensor (train.optimizer)")

    sections: tuple[tuple[str, Section, frozenset[str]], ...] = (
        ("train.", train, _TRAIN_SETTINGS),
        ("", recipe, _RECIPE_SETTINGS),
    )
    for prefix, section, supported in sections:
        for name, field in type(section).model_fields.items():
            if name not in supported and getattr(section, name) != field.get_default(call_default_factory=True):
                raise Unsuited(f"{prefix}{name} is not supported by the backend vectorized")

    for spec in layout.tensors:
        if spec.name not in layout.buffers and spec.dtype not in ("F32", "F64"):
            raise Unsuited(f"the parameter {spec.name!r} is {spec.dtype}, not float32 or float64")


def check_model(model: WholeModel, layout: Layout, train: Train, client: Member) -> None:
    """Raise Unsuited for a model with side effects, or with other state than BatchNorm's.

    The model is tried on two of the client's examples.
    """
    check_batch_norms(model.module, layout, train)
    if has_hooks(model.module) or model.has_load_hooks:  # a trial step would miss one that acts only on some values
        raise Unsuited("the model has hooks")

    two_examples = client.inputs[:2] if client.rows is None else client.inputs[client.rows[:2]]
    with untraced(ModelState(model.module)), without_running_statistics(model.module):
        only_computes = model.only_computes(two_examples)
    if not only_computes:
        raise Unsuited("the model changes its buffers or attributes when it runs, or returns more than a tensor")
