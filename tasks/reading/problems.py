"""What is wrong with a site's cases, and what was left out or cut.

File names, rows and DICOM tags identify patients. Errors and logs therefore have only the broken rule. The commands
that send nothing, `murmur client check` and `murmur predict`, name the cases.
"""

import io
import logging
from collections import defaultdict
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from typing import Any

from murmur import CheckResult, report_progress
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows

log = logging.getLogger(__name__)

MAX_NAMES = 5  # cases in one line of a check
MOST_UNUSABLE = 0.02  # the share of a site's cases that may break a rule; more suggest a wrong option or export
Rule = tuple[str, str]  # what is wrong and the remedy, without anything from the data
NO_LABEL = "a case has no label and is left out", "label it if you can"
UNREADABLE_TABLE = (
    "the table can't be read",
    "check its path, its content, and the option columns, which takes positions such as 1 if there is no header",
)


class Unusable(Exception):
    """A case breaks a rule. The arguments are the rule and the remedy, without anything from the case."""


class LeftOut(Unusable):
    """A case can't be an example, and that is no fault, however many such cases there are."""


class Problems:
    """The findings of one reading of cases.

    Attributes:
        errors: For each broken rule, the names of the cases that break it. Any error stops the task.
        warnings: The same for rules that don't stop it.
        notes: What was left out of a whole file or assumed about it, each with its remedy.
        remarks: How the cases were understood, for green lines of a check.
        assumptions: What was guessed and is probably right. These green lines are also logged, so they name no case.
        left_out: The number of cases that did not become examples.
        cut: The number of cases of which the model gets only a part.
    """

    def __init__(self) -> None:
        self.errors = defaultdict[Rule, list[str]](list)
        self.warnings = defaultdict[Rule, list[str]](list)
        self.notes: list[tuple[str, str]] = []
        self.remarks: list[str] = []
        self.assumptions: list[str] = []
        self.left_out = 0
        self.cut = 0
        self._unusable_count = 0
        self._rules_of_unusable = set[Rule]()

    @contextmanager
    def catching(self, name: str) -> Generator[None]:
        """Record an `Unusable` that the block raises as a problem of the case `name`, and continue after the block."""
        try:
            yield
        except LeftOut as reason:
            self.warnings[reason.args].append(name)
            self.left_out += 1
        except Unusable as error:
            self.record_unusable({error.args: [name]}, count=1)

    @contextmanager
    def reading(self, name: str) -> Generator[None]:
        """Like `catching`, for the slow work on a case, during which the site reports progress."""
        report_progress()
        with self.catching(name):
            yield

    def record_unusable(self, names_by_rule: Mapping[Rule, list[str]], count: int) -> None:
        """Record errors that leaving out `count` cases resolves. The caller makes no examples of these cases."""
        for rule, names in names_by_rule.items():
            self.errors[rule] += names
            self._rules_of_unusable.add(rule)
        self._unusable_count += count

    def tolerate_few_unusable(self, usable_count: int) -> None:
        """Turn the errors of unusable cases into warnings, if they are few beside the usable ones."""
        if self._unusable_count > MOST_UNUSABLE * (usable_count + self._unusable_count):
            return
        for rule, remedy in [rule for rule in self.errors if rule in self._rules_of_unusable]:
            self.warnings[f"left out, because {rule}", remedy] = self.errors.pop((rule, remedy))
        self.left_out += self._unusable_count

    def assume(self, assumption: str) -> None:
        if assumption not in self.assumptions:
            self.assumptions.append(assumption)

    def record_cut(self, rule: Rule, name: str) -> None:
        self.warnings[rule].append(name)
        self.cut += 1

    def to_json(self) -> list[Any]:
        """Return what was recorded while one case was read, without its name. It is empty for most cases."""
        recorded = [[*self.errors], [*self.warnings], self.notes, self.cut]
        return recorded if any(recorded) else []

    def add_json(self, recorded: list[Any], name: str) -> None:
        """Add a result of `to_json` as the problems of the case `name`."""
        if not recorded:
            return
        errors, warnings, notes, cut = recorded
        for rule, remedy in errors:
            self.errors[rule, remedy].append(name)
        for rule, remedy in warnings:
            self.warnings[rule, remedy].append(name)
        self.notes += [(note, remedy) for note, remedy in notes]
        self.cut += cut

    def results(self) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`. They name cases, and must stay at the site."""
        results = [
            *(CheckResult("cases", "red", line, remedy) for line, remedy in _lines(self.errors)),
            *(CheckResult("table", "yellow", note, remedy) for note, remedy in self.notes),
            *(CheckResult("cases", "yellow", line, remedy) for line, remedy in _lines(self.warnings)),
        ]
        if any(len(names) > MAX_NAMES for names in (*self.errors.values(), *self.warnings.values())):
            results[-1] = replace(results[-1], cases=self._all_cases())
        yield from results
        yield from (CheckResult("cases", "green", remark) for remark in dict.fromkeys(self.assumptions + self.remarks))

    def _all_cases(self) -> str:
        """Return a CSV file with a row for each case and each rule that it breaks."""
        rows = [("case", "level", "problem", "remedy")]
        for level, names_by_rule in (("error", self.errors), ("warning", self.warnings)):
            rows += [(name, level, *rule) for rule, names in names_by_rule.items() for name in names]
        text = io.StringIO()
        write_rows(text, rows)
        return text.getvalue()

    def log_warnings(self, once_for: str = "", summary: str = "") -> None:
        """Log the assumptions, the notes and the rules of the warnings, without the names of cases.

        Args:
            once_for: Identifies the data. A simulation reads the same data for each share, and should warn only once.
            summary: A sentence about the usable cases, which is logged like an assumption.
        """
        assumptions = tuple(filter(None, (summary, *self.assumptions)))
        messages = (
            *((f"{note}: {remedy}" if remedy else note, 0) for note, remedy in self.notes),
            *((f"{rule}: {remedy}", len(names)) for (rule, remedy), names in self.warnings.items()),
        )
        if once_for:
            _log_unless_repeated(once_for, assumptions, messages)
        else:
            _log(assumptions, messages)

    def with_warnings(self, summary: str) -> str:
        """Return a command's summary, followed by a line for each warning with its cases."""
        warnings = [*self.notes, *_lines(self.warnings)]
        lines = [f"Warning: {line} ({remedy})" if remedy else f"Warning: {line}" for line, remedy in warnings]
        return "\n".join([summary, *(f"Note: {assumption}" for assumption in self.assumptions), *lines])

    def raise_if_any(self, *, with_names: bool = False, work_done: str = "") -> None:
        """Raise OperatorError if there is an error.

        Args:
            with_names: Name the cases. This is only for a command that sends nothing.
            work_done: What that command has done nevertheless, for the end of the message.
        """
        if not self.errors:
            return
        if not with_names:
            rules = "; ".join(f"{rule} ({remedy})" for rule, remedy in self.errors)
            error = OperatorError(f"{rules}: murmur client check has the details at the site").without_data()
            for cause in self.errors.get(UNREADABLE_TABLE, ()):
                error.add_note(f"the cause: {cause}")  # a simulation prints notes, and an agent doesn't send them
            raise error

        message = "; ".join(f"{line} ({remedy})" for line, remedy in _lines(self.errors))
        if work_done:
            message += f". {work_done}"
        raise OperatorError(message)


def _log(assumptions: tuple[str, ...], messages: tuple[tuple[str, int], ...]) -> None:
    # Without a configured log, as in a simulation, Python prints only warnings, and doesn't name their level.
    level = logging.INFO if log.isEnabledFor(logging.INFO) else logging.WARNING
    for assumption in assumptions:
        log.log(level, "Note: %s", assumption)
    for message, case_count in messages:
        if case_count > 1:
            message = f"{message} ({case_count:,} cases)"
        log.warning("%s", message, extra={"cases": case_count} if case_count else None)


@lru_cache(maxsize=1)
def _log_unless_repeated(data: str, assumptions: tuple[str, ...], messages: tuple[tuple[str, int], ...]) -> None:
    _log(assumptions, messages)


def _lines(names_by_rule: Mapping[Rule, list[str]]) -> Iterator[tuple[str, str]]:
    """Yield each rule with the names of its first cases, and its remedy."""
    for (rule, remedy), names in names_by_rule.items():
        line = f"{rule}: {', '.join(names[:MAX_NAMES])}"
        if len(names) > MAX_NAMES:
            line += f" and {len(names) - MAX_NAMES:,} more"
        yield line, remedy
