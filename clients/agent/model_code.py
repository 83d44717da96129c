"""Finds the code and the options with which this site evaluates a model: those that have trained it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from murmur.engine.task.script_arguments import own_words
from murmur.engine.task.task_code import task_code
from murmur.protocol.arguments import looks_like_path, options_in
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, Training
from murmur.protocol.reasons import Why
from murmur.protocol.site_code import is_same_code, short_hash
from murmur.protocol.task_references import OFFERS, split_reference, with_arguments

from ..offers.workplace import write_files
from ..settings import Settings, TaskEntry
from ..site.arguments import SiteArguments
from .agent_state import AgentState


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
        SiteArguments.of(task, entry, site.offers, offer).require_allowed(training.args)
        code = training.code.at(site.settings.name) if training.code else ""
        setup = Setup(entry, with_arguments(training.task_options, training.args), offer)
    else:
        code = trained.code
        options = _with_current_paths(trained.options, entry.options)
        setup = Setup(entry.model_copy(update={"options": options}), trained.run_options, offer)

    current_code = site.offers.files(offer).code if site.offers.find(offer) else task_code(entry.reference)
    if not code or not current_code or is_same_code(code, current_code):
        return setup

    version = f"{training.run}@{training.version}"
    kept = None if is_open else site.kept_code.files_of(task, code)
    if kept is None:
        raise NotAllowed(Why.CODE_NOT_KEPT(code=short_hash(code), version=version)).without_data()
    if kept.state == "denied":
        raise NotAllowed(Why.CODE_WITHDRAWN(code=short_hash(code), version=version)).without_data()
    return replace(setup, kept_code=code)


def _with_current_paths(kept: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return a model's options with today's paths. If `--data 2025.csv` has become `--data 2026.csv`, it gets that."""
    options = {**kept}
    for name in kept.keys() & current.keys() - {"args"}:
        if _is_path(current[name]):
            options[name] = current[name]
    if "args" not in kept or kept["args"] == current.get("args"):
        return options

    paths = {option.flag: option.value for option in options_in(own_words(current)) if _is_path(option.value)}
    words = own_words({"args": kept["args"]})
    for option in reversed([*options_in(words)]):
        if option.flag in paths:
            words[option.words.start : option.words.stop] = [option.flag, paths[option.flag]]
    return options | {"args": words}


def _is_path(value: object) -> bool:
    return isinstance(value, str) and (looks_like_path(value) or os.path.isdir(value))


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
