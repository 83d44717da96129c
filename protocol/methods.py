"""What each built-in method needs. Other code asks for these properties, and never compares a method's name.

    method      at a site, in engine/local/     at the server, in aggregation/
    FedAvg      rule.py                         server.py
    FedProx     proximal.py                     server.py
    SCAFFOLD    scaffold.py                     scaffold.py
    FedNova     fednova.py                      fednova.py
    auto        correction.py, passes.py        auto_step.py

FedProx has the row of FedAvg, because only its `mu` differs.

SCAFFOLD and `auto` also have *variants*, of which `recipes/variants.py` chooses one when a run starts:

    scaffold_one_sum     SCAFFOLD under masks: sites send only their updates (`scaffold_one_sum.py`)
    auto_one_sum         the same for `auto`, if it has only SGD
    correction           a script's SCAFFOLD, which is `auto` with updates per step instead of repeated data
    correction_one_sum   the same, if the script has only SGD
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Literal

# Only stored runs have the variant "scaffold", with the paper's two sums under masks. Sites refuse it.
Variant = Literal["", "scaffold", "scaffold_one_sum", "auto_one_sum", "correction", "correction_one_sum"]
Algorithm = Literal[  # a row's key, in assignments and jobs
    "plain", "scaffold", "fednova", "auto", "scaffold_one_sum", "auto_one_sum", "correction", "correction_one_sum"
]


class Controls(Enum):
    """Where the server keeps a method's shared control variates: see `controls`."""

    NONE = auto()
    IN_VERSION = auto()
    OWN_FILE = auto()


@dataclass(frozen=True, kw_only=True, slots=True)
class Method:
    """The properties of a method.

    Attributes:
        name: Its `strategy.name`, which is also what a site's policy allows.
        controls: Where its control variates are.
        derives_controls: Whether the server computes them from the mean update, so that sites don't send theirs.
        repeats_data: Whether a site passes over its data several times in an epoch.
        needs_even_steps: Whether the engine's loop must use SGD, with one learning rate for a whole round.
        divides_by_steps: Whether a site sends its update per step, and the server multiplies by the sites' mean steps.
    """

    name: str
    controls: Controls = Controls.NONE
    derives_controls: bool = False
    repeats_data: bool = False
    needs_even_steps: bool = False
    divides_by_steps: bool = False

    @property
    def has_controls(self) -> bool:
        return self.controls is not Controls.NONE

    @property
    def has_controls_in_version(self) -> bool:
        return self.controls is Controls.IN_VERSION

    @property
    def has_controls_file(self) -> bool:
        return self.controls is Controls.OWN_FILE

    @property
    def sends_controls(self) -> bool:
        return self.has_controls and not self.derives_controls

    @property
    def keeps_errors(self) -> bool:
        """Whether an error of a sum may stay in its control variates. Those of `auto` are damped, so it fades."""
        return self.has_controls and not self.repeats_data

    @property
    def is_plain(self) -> bool:
        """Whether an update is only the change of the weights, and no state of a site belongs to it."""
        return not self.has_controls and not self.divides_by_steps

    @property
    def begins_like_fedavg(self) -> bool:
        """Whether round 1 has the model and the updates of FedAvg."""
        return not self.has_controls_in_version and not self.divides_by_steps

    @property
    def first_round_name(self) -> str:
        """A name that all methods with the same updates in round 1 share, such as variants; "" for FedAvg's."""
        return "" if self.begins_like_fedavg else self.name


_SCAFFOLD = Method(name="scaffold", controls=Controls.IN_VERSION, needs_even_steps=True)
_AUTO = Method(name="auto", controls=Controls.OWN_FILE, repeats_data=True)
_CORRECTION = Method(name="scaffold", controls=Controls.OWN_FILE, divides_by_steps=True)

METHODS: dict[Algorithm, Method] = {
    "plain": Method(name="fedavg"),
    "scaffold": _SCAFFOLD,
    "fednova": Method(name="fednova", needs_even_steps=True, divides_by_steps=True),
    "auto": _AUTO,
    "scaffold_one_sum": replace(_SCAFFOLD, derives_controls=True, divides_by_steps=True),
    "auto_one_sum": replace(_AUTO, derives_controls=True),
    "correction": _CORRECTION,
    "correction_one_sum": replace(_CORRECTION, derives_controls=True),
}


def algorithm_named(name: str) -> Algorithm:
    """Return the first row of a `strategy.name`. FedProx and installed algorithms are plain."""
    for algorithm, method in METHODS.items():
        if method.name == name:
            return algorithm
    return "plain"


def method_named(name: str) -> Method:
    return METHODS[algorithm_named(name)]
