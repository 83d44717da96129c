"""Finds out whether an app's own code for combining updates computes a rule that Murmur has. Imports flwr.

Most such code only saves or logs what Flower's class has computed. A coordinator runs none of an app's code, so the
code plays a few rounds with invented updates here, next to each rule that it might be.
"""

import io
import os
from collections.abc import Generator, Sequence
from contextlib import ExitStack, chdir, contextmanager, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np

from murmur.aggregation.flower.installed import build
from murmur.aggregation.flower.messages import run_strategy_round
from murmur.aggregation.flower.probe import TOLERANCE
from murmur.aggregation.flower.replies import Reply
from murmur.protocol.flower_apps import Rule
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.recipes.rounds import Strategy

from .drivers import Answer, Driver, Model

SCALES = (1.0, 1e-4, 1e-2)  # of the updates in turn: large ones show clipping, and small ones show noise
OUTLIER = 20  # times the size of the other updates, so that robust rules and clipping show
AMPLIFIED_SHARE = 1e-3  # of an array's values may differ, because Adam's step amplifies the rounding of a mean near 0
SAVING_FUNCTIONS = ("torch.save", "safetensors.torch.save_file", "safetensors.numpy.save_file")


def find_rule(driver: Driver, model: Model, rules: Sequence[Rule], *, rounds: int, clients: int) -> Rule | None:
    """Return the first of the rules that gives the same models as the driver's strategy, if any.

    They are compared in the first rounds, and in the last one. Exceptions of the strategy are passed on.
    """
    candidates = [(rule, _build(rule)) for rule in rules]
    round_numbers = sorted({*range(1, min(rounds, len(SCALES)) + 1), max(rounds, 1)})
    for position, round in enumerate(round_numbers):
        answers = invent_answers(model, round, clients, scale=SCALES[position % len(SCALES)])
        expected = [_play(rule, strategy, round, model, answers) for rule, strategy in candidates]
        sent = driver.configure("train", round, model)
        actual = sent and driver.aggregate(round, sent, answers)
        if actual is None or actual.keys() != model.keys():
            return None

        candidates = [pair for pair, new in zip(candidates, expected, strict=True) if _agree(model, new, actual)]
        if not candidates:
            return None
        model = {name: np.asarray(actual[name], old.dtype) for name, old in model.items()}
    return candidates[0][0]


@contextmanager
def without_traces() -> Generator[None]:
    """Discard what the block prints and saves, because a model of invented updates must not replace a user's file."""
    home = Path.cwd()
    real_open = io.open

    def open_without_writing(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(file, str | os.PathLike):
            is_written = not set(mode).isdisjoint("wax+")
            stand_in = Path(folder, f"{abs(hash(home / file))}")
            file = stand_in if is_written or stand_in.exists() else home / file
        return real_open(file, mode, *args, **kwargs)

    with TemporaryDirectory(prefix="murmur-flower-") as folder, ExitStack() as stack:
        for name in SAVING_FUNCTIONS:  # these don't call `open`
            stack.enter_context(patch(name, lambda *_, **__: None))
        stack.enter_context(patch("builtins.open", open_without_writing))
        stack.enter_context(patch("io.open", open_without_writing))
        stack.enter_context(chdir(folder))  # for other libraries, if they get a relative path
        stack.enter_context(redirect_stdout(io.StringIO()))
        yield


def _build(rule: Rule) -> Any:
    return build(Strategy(flower=rule.flower or "fedavg", flower_options=rule.flower_options))


def invent_answers(model: Model, round: int, clients: int, scale: float) -> list[Answer]:
    """Return replies with random updates and weights. Their metrics differ too, and one client's are 0."""
    rng = np.random.default_rng(round)
    answers: list[Answer] = []
    for client in range(clients):
        size = scale * OUTLIER if client == 2 else scale
        trained = dict(model)
        for name, old in model.items():
            if old.dtype.kind == "f":
                trained[name] = np.asarray(old + size * rng.standard_normal(old.shape, np.float32), old.dtype)
        answers.append(Answer(trained, weight=int(rng.integers(1, 1000)), any_metric=client / clients))
    return answers


def _play(rule: Rule, strategy: Any, round: int, model: Model, answers: Sequence[Answer]) -> Model:
    """Return the model that a run with this rule would create."""
    replies: list[Reply] = []
    for client, answer in enumerate(answers):
        reply = Reply(
            client=str(client),
            weight=1 if rule.weighting == "uniform" else answer.weight,
            metrics={TRAIN_LOSS: (answer.any_metric, 1.0)},
            update=lambda name, trained=answer.model: trained[name] - model[name],
        )
        replies.append(reply)
    return run_strategy_round(strategy, round, _floats(model), replies)


def _agree(old: Model, expected: Model, actual: Model) -> bool:
    """Return whether each floating-point array has changed alike in both models, apart from rounding."""
    for name, array in _floats(old).items():
        if actual[name].shape != array.shape:
            return False
        largest_change = np.abs(expected[name] - array).max()
        rounding = 8 * np.finfo(array.dtype).eps * np.abs(expected[name]).max()
        is_close = np.abs(expected[name] - actual[name]) <= TOLERANCE * largest_change + rounding
        if 1 - is_close.mean() > AMPLIFIED_SHARE:
            return False
    return True


def _floats(model: Model) -> Model:
    return {name: array for name, array in model.items() if array.dtype.kind == "f" and array.size}
