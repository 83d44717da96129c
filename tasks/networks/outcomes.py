"""What `images` and `texts` predict: one class, several findings, or a number.

B = examples, C = classes or findings
"""

import copy
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import MAJORITY
from murmur.tables.columns import YES_NO, Column
from murmur.tables.grid import clean
from murmur.tables.remedies import SettingNeeded
from murmur.tables.values import MISSING, Codes, convert

from ..reading.examples import Case
from ..reading.label_lists import with_a_cell_for_each_finding
from ..reading.problems import NO_LABEL, LeftOut, Problems, Unusable
from ..reading.rows import cell, is_no_value_mark

Criterion = Callable[[Tensor, Tensor], Tensor]
Metrics = dict[str, tuple[Any, Any]]

Meaning = Literal["present", "absent", "unknown"]  # of a cell in a finding's column

NOT_LABELLED = -1.0  # the target of a finding that is not known
TARGETS: dict[Meaning, float] = {"present": 1.0, "absent": 0.0, "unknown": NOT_LABELLED}
MANY_EMPTY = 0.1  # the share of a finding's cells; fewer hardly change how common it is, whatever they mean
MINUS_ONE = Codes({"-1": "-1"})  # also as -1.0
ANSWERS = Codes(YES_NO | {"positive": "yes", "present": "yes", "negative": "no", "absent": "no"})
# Zeros distinguish medical codes: in ICD-9, 042 is HIV and 0042 is shigellosis.
AS_IN_RECIPE = "if it is that class, write it as in the recipe; otherwise add it to classes, or remove its cases"
SEVERAL_CODES = "labels that differ in their zeros would become one class", AS_IN_RECIPE
SAY_WHAT_EMPTY_MEANS = 'set the option empty_cell to "absent" if a finding was not mentioned, or else to "unknown"'
UNEXPLAINED_MINUS_ONE = (
    "a finding has the value -1",
    'set the option minus_one to "unknown", "present" or "absent", and empty_cell likewise',
)
IGNORE_LABEL = "list it in the option ignore to leave its cases out"
OTHER_ZEROS = "a label has other zeros than its class", AS_IN_RECIPE


class _Probabilities:
    """An outcome that the model predicts as logits. Any head suits it, and is trained and exported as it is."""

    __slots__ = ()

    def check_head(self, head: nn.Linear) -> None:
        pass

    def head_factor(self, head: nn.Linear) -> float:
        return 1.0  # cross entropy has a bounded gradient

    def for_export(self, model: nn.Module) -> nn.Module:
        return model


@dataclass(frozen=True, slots=True)
class Class(_Probabilities):
    """Each case has exactly one of the classes, in its column `label`.

    Attributes:
        names: The classes, in the order of the model's outputs.
        weights: The weight of each class in the loss; empty if all count alike.
    """

    problem_type: ClassVar[str] = "single_label_classification"  # its name in transformers
    activation: ClassVar[str] = ".softmax(0)"  # from one case's logits to its prediction, for the model card
    has_one_class: ClassVar[bool] = True  # for each case, so that a path, a tick or `label_map` can name it
    columns: ClassVar[tuple[str, ...]] = ("label",)

    names: tuple[str, ...]
    weights: tuple[float, ...]

    def read(self, cases: list[Case], problems: Problems) -> Iterator[tuple[Case, int]]:
        """Yield each labelled case with the position of its class, which is the same at all sites."""
        classes = Codes({name: name for name in self.names})  # letter case doesn't matter, and 1.0 is 1
        first_codes = dict[str, str]()  # by class
        for case in cases:
            with problems.catching(case.name):
                label = cell(case.cells, "label")
                name = classes.get(label)
                if name is not None:
                    code = _with_its_zeros(label)
                    if first_codes.setdefault(name, code) != code:
                        raise Unusable(*SEVERAL_CODES)
                    if code != _with_its_zeros(name):
                        problems.warnings[OTHER_ZEROS].append(f"{case.name} ({label!r} as {name!r})")
                    yield case, self.names.index(name)
                elif not label and case.number:  # an empty cell, as opposed to a file outside of the classes' folders
                    raise LeftOut(*NO_LABEL)
                else:
                    example = f'label_map = {{"LABEL" = "{self.names[0]}"}}'
                    remedy = f"use {', '.join(self.names)}, or set the option {example}, or {IGNORE_LABEL}"
                    rule = "a class is not in the recipe's [model]", remedy
                    problems.errors[rule].append(f"{case.name} ({label!r})")

    def findings(self, targets: Sequence[int]) -> Iterator[CheckResult]:
        counts = Counter(targets)
        sizes = ", ".join(f"{name} {counts[number]:,}" for number, name in enumerate(self.names))
        yield CheckResult("classes", "green", sizes)

    def caption(self, target: int) -> str:
        return self.names[target]

    @property
    def criterion(self) -> Criterion:
        return nn.CrossEntropyLoss(torch.tensor(self.weights)) if self.weights else F.cross_entropy

    def metrics(self, logits_BC: Tensor, target_B: Tensor) -> Metrics:
        return {"accuracy": ((logits_BC.argmax(1) == target_B).sum(), len(target_B))}

    def majority_answer(self, targets: Sequence[int]) -> int:
        counts = Counter(targets)
        return max(counts, key=counts.__getitem__)

    def majority_metrics(self, answer: int, target_B: Tensor) -> Metrics:
        """Return the accuracy of a model that always gives the `majority_answer`."""
        return {MAJORITY: ((target_B == answer).sum(), len(target_B))}

    def predictions(self, logits_BC: Tensor, target_B: Tensor) -> tuple[str, Tensor, Tensor]:
        return "classes", logits_BC, target_B

    def table(self, logits_BC: Tensor) -> Iterator[Sequence[Any]]:
        """Yield a header, and each case's likeliest class and the probability of every class."""
        yield "prediction", *(f"p({name})" for name in self.names)
        for logits_C in logits_BC:
            yield self.names[int(logits_C.argmax())], *_rounded(logits_C.softmax(0))


@dataclass(frozen=True, slots=True)
class Findings(_Probabilities):
    """Each case has any number of the findings. Each has a column, or else the column `label` lists them.

    Attributes:
        names: The findings, in the order of the model's outputs.
        weights: The weight in the loss of the cases that have each finding; empty if all count alike.
        empty_cell: What an empty cell means. If the site doesn't say, it is unknown.
        minus_one: What -1 means. If the site doesn't say, it is an error.
    """

    problem_type: ClassVar[str] = "multi_label_classification"
    activation: ClassVar[str] = ".sigmoid()"
    has_one_class: ClassVar[bool] = False

    names: tuple[str, ...]
    weights: tuple[float, ...]
    empty_cell: Meaning | None = None
    minus_one: Meaning | None = None

    @property
    def columns(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self.names, "label")))

    def read(self, cases: list[Case], problems: Problems) -> Iterator[tuple[Case, tuple[float, ...]]]:
        """Yield each case that has any label, with 1, 0 or NOT_LABELLED for each finding."""
        cases = with_a_cell_for_each_finding(cases, self.names, problems)
        self._review_columns(cases, problems)
        for case in cases:
            with problems.catching(case.name):
                target = tuple(self._read_finding(case, name) for name in self.names)
                if max(target) == NOT_LABELLED:
                    raise LeftOut(*NO_LABEL)
                yield case, target

    def _read_finding(self, case: Case, name: str) -> float:
        if name not in case.cells:
            return NOT_LABELLED
        match _kind_of_answer(cell(case.cells, name)):
            case "yes":
                return TARGETS["present"]
            case "no":
                return TARGETS["absent"]
            case "empty":
                return TARGETS[self.empty_cell or "unknown"]
            case "-1":
                return TARGETS[self.minus_one or "unknown"]
            case "unknown":
                return NOT_LABELLED
            case _:
                raise Unusable(f"{name} is not 1, 0, yes, no or empty", "correct it; if it is uncertain, write unknown")

    def _review_columns(self, cases: list[Case], problems: Problems) -> None:
        """Ask what -1 means, and what empty cells mean where that decides how common a finding is."""
        with_many_empty = list[str]()
        for name in self.names:
            kinds = _count_answers(cases, name)
            if kinds["-1"] and not self.minus_one:
                problems.errors[UNEXPLAINED_MINUS_ONE].append(f"{name} (in {kinds['-1']:,} of {len(cases):,} rows)")

            labelled_count = kinds["yes"] + kinds["no"]
            is_list_of_ticks = kinds["empty"] and not kinds["no"]
            if not labelled_count and not (kinds["empty"] and self.empty_cell):
                problems.notes.append((f"{name} is not labelled here", "if a column has it, name that in columns"))
            elif not self.empty_cell and (is_list_of_ticks or kinds["empty"] > MANY_EMPTY * len(cases)):
                with_many_empty.append(name)

        if with_many_empty:
            note = f"many cells are empty, and count as unknown, not as absent: {', '.join(with_many_empty)}"
            problems.notes.append((note, SAY_WHAT_EMPTY_MEANS))

    def findings(self, targets: Sequence[tuple[float, ...]]) -> Iterator[CheckResult]:
        sizes = list[str]()
        for name, values in zip(self.names, zip(*targets, strict=True), strict=True):
            counts = Counter(values)
            sizes.append(f"{name} {counts[1]:,} of {counts[0] + counts[1]:,}")
        yield CheckResult("findings", "green", f"present, of the labelled cases: {', '.join(sizes)}")

    def caption(self, target: tuple[float, ...]) -> str:
        return ", ".join(name for name, value in zip(self.names, target, strict=True) if value == 1) or "none"

    def criterion(self, logits_BC: Tensor, target_BC: Tensor) -> Tensor:
        """Return the mean binary cross entropy of the labelled cells."""
        is_labelled_BC = target_BC != NOT_LABELLED
        weights_C = torch.tensor(self.weights).to(logits_BC.device, non_blocking=True) if self.weights else None
        losses_BC = F.binary_cross_entropy_with_logits(
            logits_BC.float(), target_BC.clamp(min=0), pos_weight=weights_C, reduction="none"
        )
        return (losses_BC * is_labelled_BC).sum() / is_labelled_BC.sum()

    def count(self, target_BC: Tensor) -> Tensor:
        return (target_BC != NOT_LABELLED).sum()

    def metrics(self, logits_BC: Tensor, target_BC: Tensor) -> Metrics:
        is_right_BC = (logits_BC > 0).float() == target_BC  # never for a cell without a label
        return {"accuracy": (is_right_BC.sum(), self.count(target_BC))}

    def majority_answer(self, targets: Sequence[tuple[float, ...]]) -> Tensor:
        """Return for each finding 1 if most of the labelled cases have it, and otherwise 0."""
        target_BC = torch.tensor(targets)
        return ((target_BC == 1).sum(0) > (target_BC == 0).sum(0)).float()

    def majority_metrics(self, answer_C: Tensor, target_BC: Tensor) -> Metrics:
        is_right_BC = target_BC == answer_C.to(target_BC.device)  # never for a cell without a label
        return {MAJORITY: (is_right_BC.sum(), self.count(target_BC))}

    def predictions(self, logits_BC: Tensor, target_BC: Tensor) -> tuple[str, Tensor, Tensor]:
        return "findings", logits_BC, target_BC.masked_fill(target_BC == NOT_LABELLED, math.nan)

    def table(self, logits_BC: Tensor) -> Iterator[Sequence[Any]]:
        """Yield a header, and the probability of every finding in each case."""
        yield [f"p({name})" for name in self.names]
        yield from map(_rounded, logits_BC.sigmoid())


@dataclass(frozen=True, slots=True)
class Number:
    """Each case has a number from `low` to `high`, in its column `label`.

    The model learns (number - middle) / scale, so that the same learning rates suit every unit.

    Attributes:
        names: The number's name, alone.
    """

    problem_type: ClassVar[str] = "regression"
    activation: ClassVar[str] = ""
    has_one_class: ClassVar[bool] = False
    columns: ClassVar[tuple[str, ...]] = ("label",)

    names: tuple[str, ...]
    low: float
    high: float

    @property
    def middle(self) -> float:
        return (self.low + self.high) / 2

    @property
    def scale(self) -> float:
        return (self.high - self.low) / 4

    def read(self, cases: list[Case], problems: Problems) -> Iterator[tuple[Case, tuple[float]]]:
        """Yield each labelled case with its scaled number. The whole column shows whether 1,250 has decimals."""
        try:
            cells = [cell(case.cells, "label") for case in cases]
            numbers = convert("label", Column(), cells, [case.number for case in cases])
        except (OperatorError, Unusable) as error:  # it quotes the cell, so it stays at the site like a name
            rule = "a label is not a number", "correct it in the table"
            problems.errors[rule].append(error.without_mapping if isinstance(error, SettingNeeded) else str(error))
            return

        for case, number in zip(cases, numbers, strict=True):
            with problems.catching(case.name):
                if number is None:
                    raise LeftOut(*NO_LABEL)
                if not self.low <= float(number) <= self.high:
                    remedy = "check its unit, empty the cell if it is a code for missing, or widen the recipe's range"
                    raise Unusable(f"a label is not from {self.low:g} to {self.high:g}", remedy)
                yield case, ((float(number) - self.middle) / self.scale,)

    def findings(self, targets: Sequence[tuple[float]]) -> Iterator[CheckResult]:
        """Yield the quartiles of the labels, which show a wrong unit that is within the range."""
        numbers = self._in_units(torch.tensor(targets))
        first, median, third = numbers.quantile(torch.tensor([0.25, 0.5, 0.75]).double()).tolist()
        yield CheckResult("labels", "green", f"median {median:.3g}, quartiles {first:.3g} and {third:.3g}")

    def caption(self, target: tuple[float]) -> str:
        return f"{self._in_units(torch.tensor(target)).item():.4g}"

    @property
    def criterion(self) -> Criterion:
        return F.mse_loss

    def metrics(self, output_B1: Tensor, target_B1: Tensor) -> Metrics:
        errors_B1 = (output_B1.float() - target_B1) * self.scale
        return {"mae": (errors_B1.abs().sum(), len(errors_B1)), "mse": (errors_B1.square().sum(), len(errors_B1))}

    def majority_answer(self, targets: Sequence[tuple[float]]) -> None:
        return None

    def majority_metrics(self, answer: None, target_B1: Tensor) -> Metrics:
        return {}

    def predictions(self, output_B1: Tensor, target_B1: Tensor) -> tuple[str, Tensor, Tensor]:
        return "regression", self._in_units(output_B1), self._in_units(target_B1)

    def table(self, output_B1: Tensor) -> Iterator[Sequence[Any]]:
        yield ["prediction"]
        for number in self._in_units(output_B1).flatten().tolist():
            yield [float(f"{number:.7g}")]

    def check_head(self, head: nn.Linear) -> None:
        """Raise OperatorError if the head has no bias, to which an export adds the range's middle."""
        if "bias" not in head.state_dict():
            raise OperatorError("a number needs a head with a bias: choose an encoder such as BERT").without_data()

    def head_factor(self, head: nn.Linear) -> float:
        """Return the factor on the head's features, which is 1 / sqrt(their number).

        SGD on a squared error diverges if the learning rate times the features' squared norm exceeds about 1. That
        norm is 2,700 for dinov2-small, and 3.5 with the factor.
        """
        return head.in_features**-0.5

    @torch.no_grad()
    def for_export(self, model: nn.Module) -> nn.Module:
        """Return a copy of a `PooledLogits` that predicts the number in its own unit."""
        exported: Any = copy.deepcopy(model)
        linear_layers = [layer for layer in exported.modules() if isinstance(layer, nn.Linear)]
        head = linear_layers[-1]  # PEFT's trained copy of a head follows the frozen one
        head.weight.mul_(exported.factor * self.scale)
        head.bias.mul_(exported.factor * self.scale).add_(self.middle)
        exported.factor = 1.0
        return exported

    def _in_units(self, scaled: Tensor) -> Tensor:
        return scaled.cpu().double() * self.scale + self.middle


Outcome = Class | Findings | Number


def _with_its_zeros(code: str) -> str:
    """Return a code without differences in case, signs and decimal marks, and without the ".0" that pandas adds."""
    text = clean(code).casefold().replace(",", ".").replace("−", "-")
    return text.removeprefix("+").removesuffix(".0")


@lru_cache(maxsize=256)
def _kind_of_answer(text: str) -> str | None:
    """Return what a finding's cell says: "yes", "no", "empty", "-1" or "unknown"; None for anything else."""
    if not text or is_no_value_mark(text):  # R writes an empty cell as NA
        return "empty"
    if text.casefold() in MISSING:
        return "unknown"
    return ANSWERS.get(text) or MINUS_ONE.get(text)


def _count_answers(cases: list[Case], name: str) -> Counter[str | None]:
    kinds = Counter[str | None]()
    for case in cases:
        if name in case.cells:
            with suppress(Unusable):  # reading the case reports it
                kinds[_kind_of_answer(cell(case.cells, name))] += 1
    return kinds


def _rounded(probabilities_C: Tensor) -> list[float]:
    return [round(probability, 6) for probability in probabilities_C.tolist()]
