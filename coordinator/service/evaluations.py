"""Plans the run of an evaluation: its task, its code and its models. `evaluation_sites` chooses its sites."""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.arguments import as_settings
from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.evaluation.question import MODELS, Question, Request, Training, TrainingCode, evaluation_question
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.offers import OPEN
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.inputs import Feature, InputKind
from murmur.protocol.recipes.sites import kind_at_sites
from murmur.protocol.run_kinds import EVALUATION
from murmur.protocol.site_code import is_same_code
from murmur.protocol.tensors import Layout, TensorSpec, read_layout, write_file
from murmur.protocol.views.registry import LineageView
from murmur.protocol.views.run_lists import RunQuery

from ..blobs import Blobs
from ..store import Store
from .evaluation_sites import EvaluationSites
from .model_registry import lineage, require_not_withheld

MAX_EARLIER_RUNS = 100  # that continue each other


def plan(store: Store, blobs: Blobs, request: Request) -> tuple[Recipe, str]:
    """Turn a request for an evaluation into a run.

    Returns:
        The run's recipe, and the hash of its first version, which contains the files of the models to measure.

    Raises:
        NotFound: A model's file is missing.
        OperatorError: The task is unclear, a site lacks it or has other code for it, or too few sites would be pooled.
        Conflict: Every choice of sites would reveal a site's results or totals.
    """
    for sha256 in filter(None, (request.model, request.against)):
        require_not_withheld(store, sha256)
    origin = _find_version(store, request.model, request.name)  # None for a file that is not a version of any run
    info_by_site = {site.id: site.info for site in store.clients.all() if site.state == "active"}
    tasks_by_site = {site: info.get("tasks", ()) for site, info in info_by_site.items()}
    task = _choose_task(request, origin, tasks_by_site.values())

    # A version's run suggests sites only if it trained this task at real sites.
    task_origin = origin if origin and origin.run.recipe.task == task else None
    real_origin = task_origin if task_origin and not task_origin.run.simulation else None
    _kind_of(store, task, real_origin).require(Feature.EVALUATION)
    pooled, external, left_out = EvaluationSites(store, request, task).choose(real_origin)

    name = f"{origin.version.run}@{origin.version.n}" if origin else (request.name or request.model)
    other_origin = _find_version(store, request.against, request.against_name)
    uses_local_dp = any(version.run.recipe.dp.mode == "local" for version in (origin, other_origin) if version)
    # With "private", a site only takes part if its policy shares metrics, because no noise protects an evaluation.
    choices = {"task": task, "sites": pooled, "external": external, "left_out": left_out, "name": name}
    codes = [code for version in (origin, other_origin) if (code := _training_code(version))]
    training = {
        "private": uses_local_dp,
        "codes": codes,
        "other_options": _differing_options(task_origin, origin, other_origin),
    }
    question = Question.model_validate(request.model_dump() | choices | training)

    recipe = _inherited_settings(store, task, task_origin, real_origin)
    offer = store.offers.find(recipe.get("task_sha256", ""))
    open_sites = [site for site in question.cohort if info_by_site[site].get("code", {}).get(task) == OPEN]
    # Whoever names another task has asked for its code. The result still says if that differs.
    names_other_task = origin is not None and task_origin is None
    needs_training_code = not request.any_code and not names_other_task
    has_kept_code = offer or (needs_training_code and real_origin and real_origin.site_code)
    if open_sites and not has_kept_code:  # otherwise, a site without that code is waited for
        raise OperatorError(
            f"the task {task} only runs offered code at {', '.join(open_sites)}, and {name} was not trained with an "
            f"offer: start a run from it with --init and --offer, and evaluate that run's version 0"
        )

    versions = (origin, other_origin) if request.against else (origin,)
    question = question.model_copy(update={"runs": tuple(_runs_behind(store, version) for version in versions)})
    if needs_training_code:
        trainings = tuple(version and _training_of(store, version) for version in versions)
        question = question.model_copy(update={"trainings": trainings, "other_options": ()})
        recipe.pop("args", None)
    if not offer:
        recipe.pop("task_sha256", None)
    model_names = f"{question.name} and {question.against_name}" if question.against_name else question.name
    recipe |= {
        "name": "evaluation",
        "task": task,
        "description": f"Measure {model_names} on test data",
        # The evaluation's algorithm has up to four phases of sums: a description, labels, histograms and moments.
        "rounds": 4,
        "metrics": [],
        "cohort": {"min": len(question.cohort), "clients": question.cohort},
        "secure": {"on": bool(pooled)},
        "strategy": {"name": EVALUATION, "options": {"question": question.model_dump_json()}},
    }

    files, layout = _model_files_as_tensors(blobs, request)
    with blobs.new() as first_version:
        write_file(first_version, files, layout)
        return parse_recipe(recipe), blobs.adopt(first_version)


def with_history(store: Store, recipe: Recipe) -> Recipe:
    """Return an evaluation's recipe with the record of its model's earlier results. Other recipes are unchanged.

    Subtracting two pooled results of one model gives the result of the sites that are in only one of them. So the new
    pool is checked against the earlier pools, and against the sites whose own results are known, for the model and for
    the one it is compared with.

    Raises:
        Conflict: Another evaluation of either model is unfinished, or a subtraction would reveal the results of too
            few sites that have not agreed to that.
    """
    question = evaluation_question(recipe.strategy)
    if not question:
        return recipe
    question = EvaluationSites(store, question, recipe.task).with_history(question)
    strategy = recipe.strategy.model_copy(update={"options": {"question": question.model_dump_json()}})
    return recipe.model_copy(update={"strategy": strategy})


def _training_code(version: LineageView | None) -> TrainingCode | None:
    """Return the code with which sites trained a version; None if that is unknown."""
    if version is None or not version.site_code:
        return None
    return TrainingCode(usual=version.site_code, by_site=version.other_site_code)


def _runs_behind(store: Store, lineage: LineageView | None) -> tuple[str, ...]:
    """Return the runs that have trained a version's weights, the newest first."""
    runs: dict[str, bool] = {}  # whether each has trained
    version = lineage.version if lineage else None
    while version and version.run not in runs and len(runs) < MAX_EARLIER_RUNS:
        runs[version.run] = version.n > 0
        version = store.registry.origin(version.run, version.n).version
    return tuple(run for run, has_trained in runs.items() if has_trained)


def _training_of(store: Store, version: LineageView) -> Training:
    recipe = version.run.recipe
    return Training(
        run=version.version.run,
        version=version.version.n,
        code=_training_code(version),
        offer=recipe.task_sha256 if store.offers.find(recipe.task_sha256) else "",
        task_options=recipe.task_options,
        args=recipe.args,
    )


def of_version(store: Store, version: LineageView) -> list[Evaluation]:
    """Return the evaluations of a version's file, except those as a version with other code, the newest first."""
    evaluations = store.evaluations.of_file(version.version.sha256)
    return [evaluation for evaluation in evaluations if _speaks_for(evaluation, version)]


def _speaks_for(evaluation: Evaluation, version: LineageView) -> bool:
    if evaluation.name == f"{version.version.run}@{version.version.n}":
        return True  # it says so itself if it ran other code
    has_same_options = evaluation.task_options == version.run.recipe.task_options
    return has_same_options and is_same_code(evaluation.code, version.site_code)


def _differing_options(measured_as: LineageView | None, *versions: LineageView | None) -> list[str]:
    """Return the task options that any of the versions was trained with differently than `measured_as`."""
    used = _options_of(measured_as) if measured_as else {}
    differing = set[str]()
    for version in filter(None, versions):
        trained = _options_of(version)
        differing |= {name for name in used.keys() | trained.keys() if used.get(name) != trained.get(name)}
    return sorted(differing)


def _options_of(version: LineageView) -> dict[str, Any]:
    return version.run.recipe.task_options | as_settings(version.run.recipe.args)


def _choose_task(request: Request, origin: LineageView | None, tasks_of_sites: Collection[Sequence[str]]) -> str:
    """Return the requested task, else the one that trained the model, else the only one that the sites have.

    Raises:
        OperatorError: None of these applies, or no site has the task.
    """
    installed = sorted({task for tasks in tasks_of_sites for task in tasks})
    if request.task:
        task = request.task
    elif origin:
        task = origin.run.recipe.task
    elif len(installed) == 1:
        task = installed[0]
    else:
        task = ""

    if task not in installed:
        raise OperatorError(f"name the model's task with --task; the sites have: {', '.join(installed) or 'none'}")
    return task


def _inherited_settings(
    store: Store, task: str, task_origin: LineageView | None, real_origin: LineageView | None
) -> dict[str, Any]:
    """Return the part of an evaluation's recipe that is copied from earlier runs.

    Args:
        store: The coordinator's store.
        task: The task whose test data is used.
        task_origin: The model's lineage if its run trained this task. It provides the task's options and hash.
        real_origin: The same, unless that run was a simulation. It provides the batch sizes and the precision, which
            otherwise come from the task's newest run.
    """
    if real_origin:
        template_run = real_origin.run
    else:
        runs_of_task = store.runs.page(RunQuery(task=task, limit=1)).runs
        template_run = next(iter(runs_of_task), None)

    settings: dict[str, Any] = {}
    if template_run:
        settings |= template_run.recipe.model_dump(include={"train": {"batch_size", "micro_batch", "precision"}})
    if task_origin:
        settings |= task_origin.run.recipe.model_dump(mode="json", include={"task_options", "args", "task_sha256"})
    return settings


def _model_files_as_tensors(blobs: Blobs, request: Request) -> tuple[dict[str, np.ndarray], Layout]:
    """Map the file of each requested model into memory as one tensor of bytes, and return these with their layout."""
    hashes = zip(MODELS, (request.model, request.against), strict=True)
    paths = {name: _model_file(blobs, sha256) for name, sha256 in hashes if sha256}
    files: dict[str, np.ndarray] = {name: np.memmap(path, np.uint8, "r") for name, path in paths.items()}
    layout = Layout(tuple(TensorSpec(name, "U8", file.shape) for name, file in files.items()))
    return files, layout


def _kind_of(store: Store, task: str, origin: LineageView | None) -> InputKind:
    """Return the kind of the code that would measure a model: the offer that trained it, or the sites' own."""
    offer = store.offers.find(origin.run.recipe.task_sha256) if origin else None
    if offer:
        return InputKind.of(offer.reference)
    sites = [site for site in store.clients.all() if site.state == "active" and task in site.info.get("tasks", ())]
    return kind_at_sites(task, sites)


def _find_version(store: Store, sha256: str, name: str) -> LineageView | None:
    """Return the lineage of the version whose file has this hash, or None if there is none.

    Several versions can share a file. The one that `name` refers to as RUN@N is then preferred, or else the one that
    was trained.
    """
    run, _, number = name.rpartition("@")
    if run and number.isdecimal() and len(number) < 10:
        versions = store.runs.versions(run, n=int(number), most=1)
        if versions and versions[0].sha256 == sha256:
            return lineage(store, run, versions[0].n)

    run_and_number = store.runs.with_hash(sha256, prefer_trained=True) if sha256 else None
    return lineage(store, *run_and_number) if run_and_number else None


def _model_file(blobs: Blobs, sha256: str) -> Path:
    """Return a model's file after checking its header, and protect it from garbage collection."""
    try:
        path = blobs.keep(sha256)
        read_layout(path)
    except NotFound:
        raise NotFound(f"the file of the model {sha256[:12]} was deleted, or never uploaded") from None
    return path
