"""Reviews a site's training and test data together, for agents, simulations and `murmur client check`."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any

from torch.utils.data import Dataset

from murmur.protocol.data_names import NAME_KINDS, Fingerprint, FoundNames, NameKind, Numbering
from murmur.protocol.omitted import Omitted

from ..compute.devices import default_device
from ..compute.randomness import seeded
from ..task.check_result import CheckResult, yellow
from ..task.contract import Contract, contract_of
from ..task.kind import TaskKind, is_script, kind_of
from ..task.task import Task
from .contract_check import MAX_CHECKED_EXAMPLES
from .loaders import LoaderSettings, loader_settings
from .names import HOW_TO_ALIGN, HOW_TO_REPORT, Names, first_difference, has_moved_name, name_lists
from .omitted import read_omitted
from .overlap import OVERLAP, OVERLAP_REMEDY, splits_overlap
from .sources import Stream, as_tensors
from .summary import inspect_examples

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class DataReview:
    """What a site's data says about itself.

    Attributes:
        names: The names in the training data, or else in the test data. A kind without names is left out.
        warnings: Its likely mistakes. They quote no data, and are the same at all sites that have them.
        omitted: The exact numbers of examples that the task has left out or cut.
        numberings: Those that a script has made.
        loader: The `batch_size` and `drop_last` of the training data's DataLoader, if there is one.
        obstacle: Why the site can't train with this data, with the remedy; empty if it can. It quotes no data.
    """

    names: Mapping[NameKind, Names]
    warnings: tuple[CheckResult, ...]
    omitted: Omitted
    numberings: tuple[Numbering, ...] = ()
    loader: LoaderSettings | None = None
    obstacle: str = ""

    def found_names(self, kinds: tuple[NameKind, ...]) -> FoundNames:
        """Return the names of these kinds in the form in which sites compare them."""
        lists = {kind: Fingerprint.of(kind, self.names[kind]) for kind in kinds if kind in self.names}
        return FoundNames(columns=lists.get("columns"), classes=lists.get("classes"), numberings=self.numberings)


def review_data(task: Task, train: Dataset[Any] | None, test: Dataset[Any] | None) -> DataReview:
    """Find the names in a site's data and its likely mistakes. The global random generators do not change."""
    names: dict[NameKind, Names] = {}
    warnings: list[CheckResult] = []
    obstacles: list[str] = []
    for kind in NAME_KINDS:
        train_lists = name_lists(train, kind)
        test_lists = name_lists(test, kind)
        if lists := train_lists or test_lists:
            names[kind] = max(lists, key=len)
            for whose, part in _other_parts(kind, names[kind], train_lists, test_lists):
                difference = yellow("names", f"{whose} differ in their {kind}", HOW_TO_ALIGN[kind])
                if has_moved_name(names[kind], part):
                    obstacles.append(str(difference))
                else:  # it may be a translation
                    warnings.append(difference)

    contract = contract_of(task)
    if contract and (train is not None or test is not None):
        warnings += _unverified_rules(contract, names, train)
    return DataReview(
        names=names,
        warnings=tuple(dict.fromkeys(warnings)),
        omitted=read_omitted(task),
        numberings=getattr(train, "numberings", ()) if is_script(task) else (),
        loader=_batches_of(train),
        obstacle=next(chain(obstacles, _find_obstacles(task, train, test)), ""),
    )


def _batches_of(train: Dataset[Any] | None) -> LoaderSettings | None:
    """Return a loader's settings without its code and data, because a simulation keeps reviews and sends them on."""
    settings = loader_settings(train)
    if settings is None or not settings.is_loader:
        return None
    return LoaderSettings(batch_size=settings.batch_size, drop_last=settings.drop_last)


def _other_parts(
    kind: NameKind, names: Names, train_lists: list[Names], test_lists: list[Names]
) -> Iterator[tuple[str, Names]]:
    """Yield the names of each part of the data that disagrees with the site's, with words for what differs."""
    if kind == "classes":  # in metric learning, for example, no test class is a training class
        test_lists = [part for part in test_lists if not set(part).isdisjoint(names)]
    of_test = "the training and test data" if train_lists else "the parts of the test data"
    for whose, lists in (("the parts of the training data", train_lists), (of_test, test_lists)):
        yield from ((whose, part) for part in lists if first_difference(kind, names, part) is not None)


def _find_obstacles(task: Task, train: Dataset[Any] | None, test: Dataset[Any] | None) -> Iterator[str]:
    """Yield what would make the model or its metrics wrong. Data that can't be compared may still train."""
    if kind_of(task) is TaskKind.PLAIN:  # a custom loop uses its loaders itself
        for settings in map(loader_settings, (train, test)):
            if settings and settings.obstacle:
                yield settings.obstacle

    try:
        has_overlap = splits_overlap(train, test)
    except Exception as error:
        log.info("training and test examples not compared", extra={"why": type(error).__name__})
        return
    if has_overlap:
        yield f"{OVERLAP}, so the test metrics would be too good: {OVERLAP_REMEDY}"


def _unverified_rules(
    contract: Contract, names: Mapping[NameKind, Names], train: Dataset[Any] | None
) -> Iterator[CheckResult]:
    """Warn about what a contract seems to guarantee, but can't without the names in the data."""
    if contract.labels and not contract.classes and "classes" not in names and _lacks_last_label(train, contract):
        problem = (
            "the training data lacks the contract's highest label, as it would if it lacked any class and numbered "
            "the others from 0"
        )
        yield yellow("contract", problem, HOW_TO_REPORT["classes"])


def _lacks_last_label(train: Any, contract: Contract) -> bool:
    """Return whether the labels are exactly 0 to n - 1 although the contract has more. All examples must be seen."""
    if train is None or isinstance(train, Stream):
        return False
    if as_tensors(train) is None and len(train) > MAX_CHECKED_EXAMPLES:
        return False

    with seeded(seed=0, device=default_device()):
        contents = inspect_examples(train, MAX_CHECKED_EXAMPLES, contract=None)
    labels = contents.targets.labels
    if not labels or contents.seen < contents.examples:
        return False
    return labels == set(range(len(labels))) and len(labels) in contract.labels
