"""What the agent takes from a trainer that runs offered code, which may send any message.

Numbers must be plausible. Texts stay at the site: the agent writes the one that the coordinator reads.
"""

import builtins
import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from importlib.metadata import distributions
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, StrictBool

from murmur.engine.task.check_result import warning
from murmur.engine.task.job import Cancelled, JobProgress, Result
from murmur.privacy.dp.accounting import PrivacyEvent
from murmur.protocol.data_names import FoundNames
from murmur.protocol.errors import MurmurError, NoTrainingData
from murmur.protocol.messages import Device
from murmur.protocol.offers import Offer
from murmur.protocol.omitted import Omitted
from murmur.protocol.recipes.profile import TaskReport
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.script_output import MAX_CHARACTERS
from murmur.protocol.script_warnings import Warn, as_place
from murmur.protocol.site_errors import SEE_SITE, USUAL_CAUSES
from murmur.protocol.training_settings import LIBRARIES, NAMES

from ..launcher.launcher import TrainerNotStarted
from ..trainer.trainer import OutOfMemory, TrainerFailed
from .changes import visible

MAX_TEXT = 4000  # characters of an error in the site's log and record
NOT_STARTED = f"the site's machine could not start the trainer; {SEE_SITE}"
_PLACE = re.compile(r"(?P<kind>\w{1,40}) \((?P<file>[\w.-]{1,100}), line (?P<line>\d{1,6})\b", re.ASCII)

_Count = Annotated[int, Field(strict=True, ge=0, le=10**12)]
_Amount = Annotated[float, Field(ge=0, le=10**12)]


class _Steps(BaseModel):
    model_config = ConfigDict(from_attributes=True)
    step: _Count
    steps: _Count
    device: Device


class _Figures(BaseModel):
    """A result's numbers. The agent checks the metrics that a run asks for before it sends them."""

    model_config = ConfigDict(from_attributes=True)
    examples: _Count
    steps: _Count
    metrics: dict[Annotated[str, Field(max_length=200)], tuple[float, float]] = Field(max_length=1000)
    seconds: _Amount
    effective_steps: _Amount
    only_measured: StrictBool
    lacks_values: StrictBool
    summed_columns: str | None = Field(max_length=1 << 24)
    has_other_rows: StrictBool
    round_rows: _Count
    known_test_rows: _Count
    may_know_test_rows: StrictBool
    arguments: dict[Annotated[str, Field(max_length=200)], int | float | str] | None = Field(max_length=10_000)
    settings: dict[str, list[float | str]] = Field(max_length=len(NAMES))


class CheckedProgress:
    """Passes on the reports of one job: its steps, and at most one report each of names and of omitted examples."""

    def __init__(self, on_progress: Callable[[JobProgress], None], offer: Offer) -> None:
        self._offer = offer
        self._on_progress = on_progress
        self._has_names = False
        self._has_omitted = False

    def __call__(self, progress: JobProgress) -> None:
        """Raise ValueError for an invalid report."""
        checked = JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0)
        if progress.names is not None:
            if not self._has_names:
                self._has_names = True
                found = FoundNames.model_validate(progress.names)
                in_offer = tuple(each for each in found.numberings if _has_place(self._offer, each.place))
                names = found.model_copy(update={"numberings": in_offer}).model_dump()
                self._on_progress(replace(checked, names=names))
        elif progress.omitted is not None:
            if not self._has_omitted:
                self._has_omitted = True
                self._on_progress(replace(checked, omitted=Omitted.model_validate(progress.omitted).model_dump()))
        elif progress.output:  # it stays at the site
            self._on_progress(replace(checked, output=str(progress.output)[-MAX_CHARACTERS:]))
        elif progress.waits_at:  # it stays at the site
            self._on_progress(replace(checked, waits_at=ascii(progress.waits_at[:500])))
        else:
            counts = _Steps.model_validate(progress)
            step = min(counts.step, counts.steps)
            self._on_progress(replace(checked, step=step, steps=counts.steps, device=counts.device))


def checked_result(result: Result, offer: Offer) -> Result:
    """Return a result without its file, and with the offer's own name as its code. Raises ValueError."""
    if result.scores and not isinstance(json.loads(result.scores), dict):
        raise ValueError("its scores are not an object")
    figures = _Figures.model_validate(result).model_dump()
    rows = RowSketch.model_validate_json(result.rows).model_dump_json() if result.rows else ""
    report = TaskReport.model_validate_json(result.whole_report).model_dump_json() if result.whole_report else ""
    texts = {"scores": result.scores, "contents": str(result.contents), "rows": rows, "whole_report": report}
    noise = PrivacyEvent.from_json(result.noise).to_json() if result.noise else None
    findings = tuple(
        warning(Warn[each.code], each.place if _has_place(offer, each.place) else "")
        for each in result.findings
        if each.code in Warn.__members__
    )
    libraries = {name: version for name, version in _installed_libraries().items() if name in result.libraries}
    return Result(update=None, code=offer.code, noise=noise, findings=findings, libraries=libraries, **texts, **figures)


def own_error(error: Exception, offer: Offer) -> MurmurError:
    """Return an error to raise instead. Its public text has a usual cause, or a built-in type and a line of the offer.

    Only an error with such a line is called the offered code's. Any other may be a fault of the site's machine.
    """
    if isinstance(error, Cancelled):
        return Cancelled()
    if isinstance(error, NoTrainingData):
        return NoTrainingData().without_data()

    detail = _printable(error.detail if isinstance(error, MurmurError) else f"{type(error).__name__}: {error}")
    if isinstance(error, OutOfMemory):
        return OutOfMemory(kind="MemoryError", detail=detail)
    if isinstance(error, TrainerNotStarted):
        return TrainerNotStarted(detail, public=NOT_STARTED, cause=str(error.facts.get("cause")))

    headline = detail
    killed = False
    reported: Any = error.facts.get("public") if isinstance(error, MurmurError) else ""
    if isinstance(error, TrainerFailed):
        headline = _printable(error.headline)
        killed = error.killed
        reported = error.public

    if cause := next((cause for cause in USUAL_CAUSES if cause in str(reported)), ""):
        public = f"{cause}; {SEE_SITE}"
        return TrainerFailed(kind="the trainer", detail=detail, killed=killed, headline=headline, public=public)
    if place := _place_in(offer, reported):
        return TrainerFailed(kind="offered code", detail=detail, killed=killed, headline=headline, public=place)
    public = "its process was ended" if killed else SEE_SITE
    return TrainerFailed(kind="the trainer", detail=detail, killed=killed, headline=headline, public=public)


@cache
def _installed_libraries() -> dict[str, str]:
    """Return the agent's versions, because offered code could put data into its own."""
    return {name: found.version for name in LIBRARIES.values() for found in distributions(name=name)}


def _printable(text: object) -> str:
    return "\n".join(map(visible, str(text)[-MAX_TEXT:].split("\n")))


def _place_in(offer: Offer, reported: object) -> str:
    """Return "Type (file, line N)" if a trainer's text names a line that the offer has, or else nothing."""
    place = _PLACE.search(str(reported)[:MAX_TEXT])
    if place is None or not _has_place(offer, f"{place['file']}, line {place['line']}"):
        return ""
    is_built_in = place["kind"].endswith("Error") and hasattr(builtins, place["kind"])
    return f"{place['kind'] if is_built_in else 'an error'} ({place['file']}, line {int(place['line'])})"


def _has_place(offer: Offer, place: object) -> bool:
    """Return whether a text such as "train.py, line 7" names a line of an offer."""
    file, _, line = as_place(str(place)).partition(", line ")
    texts = (text for name, text in offer.files.items() if name.rpartition("/")[2] == file)
    return any(1 <= int(line) <= text.count("\n") + 1 for text in texts)
