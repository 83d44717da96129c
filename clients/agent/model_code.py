"""Finds the code and the options with which this site evaluates a model: those that have trained it."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from murmur.engine.task.job import Job
from murmur.engine.task.script_arguments import declarations_of
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, Training
from murmur.protocol.project_files import is_module
from murmur.protocol.reasons import Why
from murmur.protocol.site_code import digest_of, is_same_code, short_hash
from murmur.protocol.task_references import ARGS_OPTION, OFFERS, split_reference, with_arguments

from ..offers.decisions import ReceivedOffer
from ..offers.kept_code import SiteCode, Trained
from ..settings import TaskEntry
from ..site.arguments import SiteArguments
from .agent_state import AgentState
from .current_paths import with_current_paths
from .current_settings import text_with_current_paths


@dataclass(frozen=True, slots=True)
class Setup:
    """What runs a job.

    Attributes:
        run_options: A recipe's `code_options`.
        offer: The hash of the offer that an open task runs.
        kept_code: The earlier code that replaces the entry's files, as "SHA256:Class"; empty for the files themselves.
        kept_files: Then also the content of each file that a script has loaded, by its path from the script's folder.
        other_task: The task that this code belongs to, if it is not that of the job.
    """

    entry: TaskEntry
    run_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    offer: str = ""
    kept_code: str = ""
    kept_files: Mapping[str, bytes] = field(default_factory=dict[str, bytes], repr=False)
    other_task: str = ""


def setups_for(question: Question, task: str, installed: Setup, site: SiteCode) -> list[Setup]:
    """Return the setup for each model of an evaluation. One that no run has trained gets the `installed` one.

    Raises:
        NotAllowed: The site lacks a model's code, has withdrawn it, or has not opened an argument that it needs.
    """
    return [setup_for(training, task, installed, site) if training else installed for training in question.trainings]


def setup_for(training: Training, task: str, installed: Setup, site: SiteCode) -> Setup:
    """Return the setup that has trained a model. Raises NotAllowed as `setups_for` does."""
    trained = site.kept_code.of_version(training.run, training.version)
    own_task = site.kept_code.task_of(training.run) if trained else task
    if trained is None:  # the coordinator's word counts like that of a new run
        code = training.code.at(site.settings.name) if training.code else ""
        run_options = with_arguments(training.task_options, training.args)
        trained = Trained(code, installed.entry.options, run_options, examples=0)

    version = f"{training.run}@{training.version}"
    if training.offer or site.offers.find(digest_of(trained.code)):
        return _setup_of_offer(digest_of(trained.code) or training.offer, trained, task, version, site)
    if installed.offer and not trained.code and task in site.settings.open_tasks:
        return _setup_of_offer(installed.offer, trained, task, version, site)

    entry = installed.entry if own_task == task else site.settings.tasks.get(own_task)
    SiteArguments.of(own_task, entry or installed.entry).require_allowed(trained.run_options.get(ARGS_OPTION, {}))
    kept = site.kept_code.files_of(own_task, trained.code)
    if entry and not entry.reference.startswith(OFFERS):
        current_code = task_code(entry.reference)
        has_same_code = not trained.code or not current_code or is_same_code(trained.code, current_code)
        options = with_current_paths(trained.options, entry, has_same_code=has_same_code)
        own_entry = entry.model_copy(update={"options": options})
    else:
        has_same_code = False
        own_entry = _former_entry(trained, kept, installed.entry, site)

    setup = Setup(own_entry, trained.run_options, other_task="" if own_task == task else own_task)
    setup = _with_code_of(trained, setup, site, has_same_code=has_same_code)
    if own_entry == entry and not setup.kept_code:
        return setup
    if kept and kept.state == "denied":  # the options and the further files of its models are withdrawn with it
        raise NotAllowed(Why.CODE_WITHDRAWN(code=short_hash(trained.code), version=version)).without_data()
    if not (has_same_code or kept or trained.files):
        raise NotAllowed(Why.CODE_NOT_KEPT(code=short_hash(trained.code), version=version)).without_data()
    return setup


def _setup_of_offer(offer: str, trained: Trained, task: str, version: str, site: SiteCode) -> Setup:
    """Return that of offered code. It only gets the data of the task for which the site has accepted it."""
    received = site.offers.find(offer)
    own_task = received.task if received else task
    if own_task not in site.settings.open_tasks:
        raise NotAllowed(Why.CODE_NOT_KEPT(code=short_hash(offer), version=version)).without_data()
    entry = site.settings.tasks[own_task]
    SiteArguments.of(own_task, entry, site.offers, offer).require_allowed(trained.run_options.get(ARGS_OPTION, {}))
    entry = entry.model_copy(update={"options": {**trained.options}})
    return Setup(entry, trained.run_options, offer, other_task="" if own_task == task else own_task)


def _former_entry(trained: Trained, kept: ReceivedOffer | None, evaluated: TaskEntry, site: SiteCode) -> TaskEntry:
    """Return a task that the site has since removed or opened to offers, with the paths of the `evaluated` one."""
    reference = trained.reference or (site.offers.files(kept.sha256).reference if kept else evaluated.reference)
    options = evaluated.options
    if evaluated.reference.startswith(OFFERS):
        options = options | {
            declarations_of(reference).data_argument or "data": evaluated.reference.removeprefix(OFFERS)
        }
    entry = evaluated.model_copy(update={"reference": reference, "options": options})
    return entry.model_copy(update={"options": with_current_paths(trained.options, entry, has_same_code=False)})


def _with_code_of(trained: Trained, setup: Setup, site: SiteCode, *, has_same_code: bool) -> Setup:
    """Return a setup with the kept files of a model, unless the site's present ones are the same."""
    folder = folder_of(setup.entry)
    kept_files: dict[str, bytes] = {}
    has_same_files = True
    for name, digest in trained.files.items():
        content = site.kept_code.content_of(name, digest)
        current = None
        with suppress(OSError):
            current = (folder / name).read_bytes()
        if current is not None and not is_module(name):
            kept_text, current_text = (text.decode(errors="surrogateescape") for text in (content, current))
            text = text_with_current_paths(name, kept_text, current_text, (Path(), folder, (folder / name).parent))
            content = text.encode(errors="surrogateescape")
        kept_files[name] = content
        has_same_files &= content == current
    return setup if has_same_code and has_same_files else replace(setup, kept_code=trained.code, kept_files=kept_files)


def setup_of_training(job: Job, task: str, installed: Setup, site: AgentState) -> Setup:
    """Return the `installed` setup, but with the earlier code of a finished run that has got more rounds.

    An unfinished run gets an edit, which may mend the error that has stopped it. So does one whose code is withdrawn.

    Raises:
        NotAllowed: The site is new to such a run, and lacks its code.
    """
    trained = site.kept_code.of_version(job.run, job.round)
    if trained is None:
        return _setup_of_new_site(job, task, installed, site)
    if installed.entry.reference.startswith(OFFERS):
        return installed
    has_same_code = is_same_code(trained.code, task_code(installed.entry.reference))
    setup = _with_code_of(trained, installed, site, has_same_code=has_same_code)
    if setup is installed:
        return installed
    kept = site.kept_code.files_of(task, trained.code)
    if (kept and kept.state == "denied") or not (kept or trained.files):
        return installed

    earlier = site.record.assignments(job.run)
    had_finished = any(entry.about.kind == "evaluate" and entry.state == "delivered" for entry in earlier)
    return setup if had_finished or job.run_code else installed


def _setup_of_new_site(job: Job, task: str, installed: Setup, site: AgentState) -> Setup:
    reference = installed.entry.reference
    if reference.startswith(OFFERS) or is_same_code(job.run_code, task_code(reference)):  # also if one is unknown
        return installed
    kept = site.kept_code.files_of(task, job.run_code)
    if kept is None or kept.state == "denied":
        raise NotAllowed(Why.CODE_OF_RUN_MISSING(code=short_hash(job.run_code))).without_data()
    return replace(installed, kept_code=job.run_code)


def folder_of(entry: TaskEntry) -> Path:
    return Path(split_reference(entry.reference)[0]).expanduser().resolve().parent
