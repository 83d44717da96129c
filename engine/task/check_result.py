"""What checks find out about a task or a site: one line each, with advice if something is wrong."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal, NamedTuple

from murmur.protocol.script_warnings import Warn

log = logging.getLogger(__name__)

Level = Literal["green", "yellow", "red"]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of a check.

    Attributes:
        subject: What was checked.
        level: Green if all is well, yellow for a warning, and red for a problem that must be fixed.
        said: What was found.
        todo: What to do about it; empty if green.
        picture: A PNG file in base64 that shows some of the data, for the site's page. It is not part of a report.
        cases: A CSV file of all cases with a problem, if the lines name only some. It is not part of a report.
        table: A CSV file of the usable cases, with their labels, people and splits. It is not part of a report.
        code: Its name in `Warn`, if the script's author should learn of it.
        place: The line of the script that such a warning is about, if that is known.
    """

    subject: str
    level: Level
    said: str
    todo: str = ""
    picture: str = ""
    cases: str = ""
    table: str = ""
    code: str = ""
    place: str = ""

    def __str__(self) -> str:
        return f"{self.said}: {self.todo}" if self.todo else self.said

    def to_json(self) -> dict[str, Any]:
        fields = asdict(self)
        for optional in ("code", "place", "picture", "cases", "table"):
            if not fields[optional]:
                del fields[optional]
        return fields

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> CheckResult:
        return cls(**values)


class Activity(NamedTuple):
    """What a task is busy with, such as "reading files", and how far it is. Each part may be unknown."""

    doing: str = ""
    done: int = 0
    total: int = 0


@dataclass
class Report:
    """The results of checks, each of them once.

    Attributes:
        on_finding: Called with each result when it is added.
        findings: The results in order.
        facts: Measured values by name, which later checks build on.
        on_activity: Called while a check takes long.
    """

    on_finding: Callable[[CheckResult], None] = lambda finding: None
    findings: list[CheckResult] = field(default_factory=list[CheckResult])
    facts: dict[str, Any] = field(default_factory=dict[str, Any])
    on_activity: Callable[[Activity], None] = lambda activity: None

    def add(self, *findings: CheckResult) -> None:
        for finding in findings:
            if finding not in self.findings:
                self.findings.append(finding)
                self.on_finding(finding)

    @property
    def ok(self) -> bool:
        """Whether no result is red."""
        return all(finding.level != "red" for finding in self.findings)

    def to_json(self) -> dict[str, Any]:
        return {"ok": self.ok, "findings": [finding.to_json() for finding in self.findings], "facts": self.facts}


def log_finding(finding: CheckResult) -> None:
    log.log(logging.INFO if finding.level == "green" else logging.WARNING, str(finding))


def green(subject: str, said: str) -> CheckResult:
    return CheckResult(subject, "green", said)


def yellow(subject: str, said: str, todo: str) -> CheckResult:
    return CheckResult(subject, "yellow", said, todo)


def warning(code: Warn, place: str = "", *, said: str = "", todo: str = "") -> CheckResult:
    """Return a warning for a script's author. `said` and `todo` may tell the site's own staff more."""
    subject, problem, remedy = code.value
    said = said or problem
    with_place = f"{place}: {said}" if place else said
    return CheckResult(subject, "yellow", with_place, todo or remedy, code=code.name, place=place)


def red(subject: str, said: str, todo: str) -> CheckResult:
    return CheckResult(subject, "red", said, todo)
