"""Finds the code and the options with which this site evaluates a model: those that have trained it."""

import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from murmur.engine.task.job import Job
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, Training
from murmur.protocol.reasons import Why
from murmur.protocol.site_code import is_same_code, short_hash
from murmur.protocol.task_references import ARGS_OPTION, OFFERS, split_reference, with_arguments

from ..offers.kept_code import Trained
from ..offers.workplace import write_files
from ..settings import Settings, TaskEntry
from ..site.arguments import SiteArguments
from .agent_state import AgentState
from .current_paths import with_current_paths


@dataclass(frozen=True, slots=True)
class Setup:
    """What runs a job.

    Attributes:
        run_options: A recipe's `code_options`.
        offer: The hash of the offer that an open task runs.
        kept_code: The earlier code that replaces the entry's files, as "SHA256:Class"; empty for the files themselves.
    """

    entry: TaskEntry
    run_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    offer: str = ""
    kept_code: str = ""


def setups_for(question: Question, task: str, installed: Setup, site: AgentState) -> list[Setup]:
    """Return the setup for each model of an evaluation. One that no run has trained gets the `installed` one.

    Raises:
        NotAllowed: The site lacks a model's code, has withdrawn it, or has not opened an argument that it needs.
    """
    return [_setup_for(training, task, installed, site) if training else installed for training in question.trainings]


def _setup_for(training: Training, task: str, installed: Setup, site: AgentState) -> Setup:
    entry = installed.entry
    is_open = entry.reference.startswith(OFFERS)
    offer = (training.offer or installed.offer) if is_open else ""

    trained = site.kept_code.of_version(task, training.run, training.version)
    if trained is None:  # the coordinator's word counts like that of a new run
        code = training.code.at(site.settings.name) if training.code else ""
        trained = Trained(code, entry.options, with_arguments(training.task_options, training.args), examples=0)
    SiteArguments.of(task, entry, site.offers, offer).require_allowed(trained.run_options.get(ARGS_OPTION, {}))

    current_code = site.offers.files(offer).code if site.offers.find(offer) else task_code(entry.reference)
    has_same_code = not trained.code or not current_code or is_same_code(trained.code, current_code)
    options = with_current_paths(trained.options, entry, has_same_code=has_same_code)
    setup = Setup(entry.model_copy(update={"options": options}), trained.run_options, offer)
    if has_same_code and setup.entry == entry:
        return setup

    code = short_hash(trained.code)
    version = f"{training.run}@{training.version}"
    kept = None if is_open else site.kept_code.files_of(task, trained.code)
    if kept and kept.state == "denied":  # the options of its models are withdrawn with it
        raise NotAllowed(Why.CODE_WITHDRAWN(code=code, version=version)).without_data()
    if has_same_code:
        return setup
    if kept is None:
        raise NotAllowed(Why.CODE_NOT_KEPT(code=code, version=version)).without_data()
    return replace(setup, kept_code=trained.code)


def setup_of_training(job: Job, task: str, installed: Setup, site: AgentState) -> Setup:
    """Return the `installed` setup, but with the earlier code of a finished run that has got more rounds.

    An unfinished run gets an edit, which may mend the error that has stopped it. So does one whose code is withdrawn.

    Raises:
        NotAllowed: The site is new to such a run, and lacks its code.
    """
    trained = site.kept_code.of_version(task, job.run, job.round)
    if trained is None:
        return _setup_of_new_site(job, task, installed, site)
    if is_same_code(trained.code, task_code(installed.entry.reference)):
        return installed
    kept = site.kept_code.files_of(task, trained.code)
    if kept is None or kept.state == "denied":
        return installed

    earlier = site.record.assignments(job.run)
    had_finished = any(entry.about.kind == "evaluate" and entry.state == "delivered" for entry in earlier)
    return replace(installed, kept_code=trained.code) if had_finished or job.run_code else installed


def _setup_of_new_site(job: Job, task: str, installed: Setup, site: AgentState) -> Setup:
    reference = installed.entry.reference
    if reference.startswith(OFFERS) or is_same_code(job.run_code, task_code(reference)):  # also if one is unknown
        return installed
    kept = site.kept_code.files_of(task, job.run_code)
    if kept is None or kept.state == "denied":
        raise NotAllowed(Why.CODE_OF_RUN_MISSING(code=short_hash(job.run_code))).without_data()
    return replace(installed, kept_code=job.run_code)


def folder_of_kept_code(settings: Settings, task: str) -> Path:
    return settings.workdir / "code" / task


def with_files(setup: Setup, task: str, site: AgentState) -> TaskEntry:
    """Return the task that a trainer loads. Kept code is first written into the site's working folder."""
    kept = site.kept_code.files_of(task, setup.kept_code) if setup.kept_code else None
    if kept is None:
        return setup.entry

    folder = folder_of_kept_code(site.settings, task)
    shutil.rmtree(folder, ignore_errors=True)
    reference = write_files(site.offers.files(kept.sha256), folder)
    source, _ = split_reference(setup.entry.reference)
    if source.endswith(".py"):
        _link_other_files(Path(source).resolve().parent, folder)
    return setup.entry.model_copy(update={"reference": reference})


def _link_other_files(installed: Path, copy: Path) -> None:
    """Let the copy find what lies beside the installed code, as with `Path(__file__).parent / "data.csv"`."""
    for path in installed.iterdir() if installed.is_dir() else ():
        link = copy / path.name
        if link.is_dir():
            _link_other_files(path, link)
        elif not link.exists() and path.name != "__pycache__":
            link.symlink_to(path)
