"""The work of `murmur study` for the coordinator's pages, done by the same functions."""

import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.study.runs import Plan, StudyRuns, plan_question
from murmur.tables.columns import event_of
from murmur.tables.study import Study, load_study, make_study, read_study
from murmur.web.pages.study_results import analyses
from murmur.web.study_work import Proposal

if TYPE_CHECKING:
    from murmur.coordinator.blobs import Blobs
    from murmur.coordinator.service.service import Service
    from murmur.protocol.questions import Question
    from murmur.protocol.recipe import Recipe
    from murmur.protocol.studies import StudyView
    from murmur.protocol.views import ClientView, RunView
    from murmur.protocol.views.roles import Account

_HAS_ROWS = (
    "this file has rows of data, which have now been sent to the coordinator. It keeps no copy, but everyone in the "
    "study will see these categories and ranges. If the rows are of real people, upload a dictionary instead"
)


@dataclass(frozen=True, slots=True)
class BrowserStudies:
    """The implementation of `StudyWork`, through which pages create, publish and analyse studies.

    Attributes:
        service: The coordinator's service.
        blobs: Its store of model files.
        call_in_worker: Calls a function with arguments in another process, so that the coordinator never imports torch.
    """

    service: Service
    blobs: Blobs
    call_in_worker: Callable[..., Any]

    def propose(self, file_name: str, content: bytes) -> Proposal:
        return self.call_in_worker(_propose_from_file, file_name, content)

    def revise(self, values: dict[str, Any]) -> Proposal:
        return _make_proposal(read_study(values, values["name"]))

    def publish(self, values: dict[str, Any], who: Account) -> None:
        study = read_study(values, values["name"])
        self.service.publish_study(study.name, study.values, who.name, account=who)

    def release(self, study: str, sites: Sequence[str], who: Account) -> None:
        self._study_runs(study, who).release(sites)

    def plan(self, study: str, question: Question, who: Account) -> dict[str, Any]:
        return self._plan(self._study_runs(study, who), question)._asdict()

    def ask(self, study: str, question: Question, purpose: str, who: Account) -> str:
        study_runs = self._study_runs(study, who)
        return study_runs.start(self._plan(study_runs, question), description=purpose)

    def _plan(self, study_runs: StudyRuns, question: Question) -> Plan:
        return self.call_in_worker(plan_question, study_runs.dictionary(), question, study_runs.unfit_columns())

    def _study_runs(self, study: str, who: Account) -> StudyRuns:
        return StudyRuns(_LocalCoordinator(self.service, self.blobs, who), study)


@dataclass(frozen=True, slots=True)
class _LocalCoordinator:
    """A `runs.Coordinator` that calls the service of this process on behalf of an account, without HTTP."""

    service: Service
    blobs: Blobs
    who: Account

    def study(self, name: str) -> StudyView:
        return self.service.study(name)

    def clients(self) -> list[ClientView]:
        return self.service.clients()

    def runs(self, *, task: str) -> list[RunView]:
        return analyses(self.service, task)

    def release_study(self, name: str, sites: list[str]) -> StudyView:
        return self.service.release_study(name, sites, self.who.name, account=self.who)

    def start_run(self, recipe: Recipe, model: Path) -> str:
        with self.blobs.new() as path:
            path.write_bytes(model.read_bytes())
            sha256 = self.blobs.adopt(path)
        return self.service.start_run(recipe, sha256, by=self.who.name, owner=self.who.id)


def _propose_from_file(file_name: str, content: bytes) -> Proposal:
    """Propose a study's dictionary from an uploaded file: a study.toml, or any file that `murmur study new` reads."""
    from murmur.tables.dictionaries import import_dictionary

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / file_name
        path.write_bytes(content)
        try:
            if path.suffix.lower() == ".toml":
                return _make_proposal(load_study(path))
            imported = import_dictionary(path)
        except OperatorError as error:
            # The user knows the file by its name, not by its temporary path.
            raise OperatorError(error.detail.replace(str(path), file_name)) from None

    proposal = _make_proposal(make_study("new", imported.columns, person=imported.person))
    proposal.values["name"] = ""  # "new" was a placeholder: the user chooses the name
    proposal.notes = [_HAS_ROWS, *imported.notes] if imported.is_from_rows else imported.notes
    proposal.left_out = imported.left_out
    return proposal


def _make_proposal(study: Study) -> Proposal:
    """Return a dictionary for the user to confirm, with the event of each binary column; empty if it is in doubt."""
    events = {name: event_of(column) or "" for name, column in study.columns.items() if len(column.categories) == 2}
    values = study.values
    columns = values.pop("columns")
    return Proposal(columns=columns, values=values, events=events)
