"""Plans the run of an evaluation, and refuses one that would reveal a site's results."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from murmur.protocol.errors import Conflict, NotFound, OperatorError
from murmur.protocol.evaluation.question import MODELS, Question, Request, question_of
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.run_kinds import EVALUATION
from murmur.protocol.studies import FEWEST_SITES
from murmur.protocol.tensors import Layout, TensorSpec, read_layout, write_file
from murmur.protocol.views.registry import LineageView
from murmur.protocol.views.run_lists import RunQuery

from ..blobs import Blobs
from ..store import Store
from .model_registry import lineage


def plan(store: Store, blobs: Blobs, wanted: Request) -> tuple[Recipe, str]:
    """The run's recipe, and the blob of its first version, which contains the models' files.

    By default, the sites that measured the version are pooled, and those that its run held out are external. A file
    that is no version is measured like the task's last model, or at all sites. Raises NotFound and OperatorError.
    """
    origin = _version(store, wanted.model, wanted.name)
    tasks = {c.id: c.info.get("tasks", ()) for c in store.clients.all() if c.state == "active"}
    installed = sorted({task for own in tasks.values() for task in own})
    task = wanted.task or (origin.run.recipe.task if origin else installed[0] if len(installed) == 1 else "")
    if task not in installed:
        raise OperatorError(f"name the model's task with --task; the sites have: {', '.join(installed) or 'none'}")
    able = [site for site, own in tasks.items() if task in own]
    real = origin if origin and origin.run.recipe.task == task and not origin.run.simulation else None
    usual = able
    held_out = ()
    if real:
        usual = real.sites or real.version.who or real.run.recipe.cohort.among(able)
        held_out = real.run.recipe.cohort.hold_out
    elif last := store.evaluations.last_pooled(task):
        usual = last.sites or ()
        held_out = last.external or ()
    external = {*held_out} - {*(wanted.sites or ())} if wanted.external is None else wanted.external
    sites = sorted({*(usual if wanted.sites is None else wanted.sites)} - {*external})
    if unable := sorted({*sites, *external} - {*able}):
        raise OperatorError(f"{unable[0]} is not an approved site with the task {task}: choose from {', '.join(able)}")
    if len(sites) < FEWEST_SITES and (sites or not external):
        raise OperatorError(
            f"pooled figures need {FEWEST_SITES} sites, not {len(sites)}: add sites with --site, or get the results "
            "that sites share with --only-external --external SITE"
        )
    about = {"task": task, "sites": sites, "external": sorted({*external})}
    about |= {"name": f"{origin.version.run}@{origin.version.n}"} if origin else {"name": wanted.name or wanted.model}
    origins = filter(None, (origin, _version(store, wanted.against, wanted.against_name)))
    private = any(one.run.recipe.dp.mode == "local" for one in origins)
    question = Question.model_validate(wanted.model_dump() | about | {"private": private})
    like = real.run if real else next(iter(store.runs.page(RunQuery(task=task, limit=1)).runs), None)
    recipe = like.recipe.model_dump(include={"train": {"batch_size", "micro_batch", "precision"}}) if like else {}
    if origin and origin.run.recipe.task == task:
        recipe |= origin.run.recipe.model_dump(mode="json", include={"task_options", "task_sha256"})
    recipe |= {
        "name": "evaluation",
        "task": task,
        "description": f"Measure {question.name} on test data",
        "rounds": 3,
        "metrics": [],
        "cohort": {"min": len(question.cohort), "clients": question.cohort},
        "secure": {"on": bool(sites)},
        "strategy": {"name": EVALUATION, "options": {"question": question.model_dump_json()}},
    }
    paths = {name: _file(blobs, sha) for name, sha in zip(MODELS, (wanted.model, wanted.against), strict=True) if sha}
    files = {name: np.memmap(path, np.uint8, "r") for name, path in paths.items()}
    with blobs.new() as first:
        write_file(first, files, Layout(tuple(TensorSpec(name, "U8", file.shape) for name, file in files.items())))
        return parse_recipe(recipe), blobs.adopt(first)


def with_history(store: Store, recipe: Recipe) -> Recipe:
    """An evaluation's recipe with what is known about its model; any other as it is.

    Raises Conflict if its pooled figures, minus earlier ones, would show the results of too few silent sites.
    """
    if not (question := question_of(recipe.strategy)):
        return recipe
    question = question.model_copy(update={"sites": tuple(question.pooled(question.cohort))})
    for sha256 in filter(None, (question.against, question.model)):
        groups, named, running = store.evaluations.history(sha256)
        if running:
            raise Conflict(f"{running} is measuring this model: wait for it, or stop it")
        question = question.model_copy(update={"groups": groups, "named": named})
        if few := question.reveals():
            remedy = f"pool the same sites as before ({', '.join(groups[0])}), and " if groups else ""
            raise Conflict(
                f"subtracting this model's earlier results would reveal those of {', '.join(few)}: {remedy}name "
                "other sites with --external"
            )
    strategy = recipe.strategy.model_copy(update={"options": {"question": question.model_dump_json()}})
    return recipe.model_copy(update={"strategy": strategy})


def _version(store: Store, sha256: str, name: str) -> LineageView | None:
    """The version with this file: the named one, if there are several."""
    run, _, n = name.rpartition("@")
    named = store.runs.versions(run, n=int(n), most=1) if run and n.isdecimal() and len(n) < 10 else []
    place = (run, named[0].n) if named and named[0].sha256 == sha256 else sha256 and store.runs.with_hash(sha256)
    return lineage(store, *place) if place else None


def _file(blobs: Blobs, sha256: str) -> Path:
    try:
        read_layout(path := blobs.keep(sha256))
    except NotFound:
        raise NotFound(f"the file of the model {sha256[:12]} was deleted, or never uploaded") from None
    return path
