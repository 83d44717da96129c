"""Common parts of the `run` and `model` commands: the initial model, and output of runs and versions."""

from __future__ import annotations

import tempfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from murmur.client import Client
from murmur.clients.initial_weights import as_model_file
from murmur.commands.run.watch import kind, standing
from murmur.output import USAGE, err, fail, out, plain, print_json, print_table
from murmur.protocol.errors import OperatorError
from murmur.protocol.memory import WORKER_BYTES, whole_model_need, worker_bytes
from murmur.protocol.metrics import VALIDATION, parse_metric
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import PrivacyView, RoundView, RunDetail, VersionView
from murmur.protocol.views.registry import LineageView
from murmur.web.run.attention import failure
from murmur.web.run.site_warnings import site_warnings
from murmur.web.text.labels import headline, many, size, took
from murmur.web.text.reasons import told
from murmur.web.text.refusals import in_words
from murmur.web.text.waits import wait_lines


@contextmanager
def first_model(task: str, options: dict[str, Any], recipe: Recipe, init: Path | None) -> Generator[Path]:
    """The initial model's file: `init`, or a new model of the task with the recipe's seed."""
    with beginning(task, options, recipe, init) as (path, _):
        yield path


@contextmanager
def beginning(task: str, options: dict[str, Any], recipe: Recipe, init: Path | None) -> Generator[tuple[Path, Recipe]]:
    """The initial model, and the recipe with defaults from a Flower app."""
    if not task and not init:
        fail("name the first model: --task file.py:Class, or --init model.safetensors", USAGE)
    if init is not None and not task:
        with tempfile.TemporaryDirectory() as folder:
            yield as_model_file(init, Path(folder) / "model.safetensors"), recipe
        return
    from murmur.clients.engine.state import initial_model
    from murmur.clients.task import load_task, recipe_defaults
    from murmur.protocol.recipe import parse_recipe

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "model.safetensors"
        found = load_task(task, options, recipe.task_options)
        if init is None:
            initial_model(found, recipe.seed, path)
        else:
            as_model_file(init, path, found)
        if brought := recipe_defaults(found, recipe):
            values = recipe.model_dump(exclude_unset=True)
            recipe = parse_recipe(values | brought | {"train": values.get("train", {}) | brought.get("train", {})})
        yield path, recipe


def warn(detail: RunDetail, but: Sequence[str] = ()) -> list[str]:
    """Print and return the warnings about a run's sites, except those that were printed before."""
    warnings = [warning for warning in site_warnings(detail) if warning not in but]
    for warning in warnings:
        err.print(f"[yellow]warning[/]: {plain(warning)}", soft_wrap=True)
    return warnings


def warn_of_memory(recipe: Recipe, model: Path | None) -> None:
    """Say how much memory the coordinator will need, if that depends on the model and may be considerable."""
    from murmur.protocol.tensors import read_layout

    need = whole_model_need(recipe)
    if model is not None and (total := worker_bytes(recipe, read_layout(model))) > 1.25 * WORKER_BYTES:
        amount = size(total)
    elif model is None and need:
        amount = f"{size(WORKER_BYTES)} and {need.per_parameter} bytes per parameter"
    else:
        return
    setting, held = (need.setting, "the whole model") if need else ("masks", "all integer tensors")
    err.print(plain(f"with {setting}, the coordinator holds {held}: plan {amount}"), soft_wrap=True)
    if recipe.strategy.name in ("fedadam", "fedadagrad", "fedavgm"):
        err.print(f"name its optimizer in strategy.server instead, and {size(WORKER_BYTES)} suffice", soft_wrap=True)


find_version = Client.version


def show(detail: RunDetail, newest: VersionView | None) -> None:
    """Print a run with its rounds, and the contributors of its newest version."""
    run = detail.run
    about = f"{run.recipe.strategy.name}, {kind(run)}, round {run.round} of {run.rounds}"
    out.print(f"[bold]{run.id}[/]  {about}, {plain(standing(run))}", soft_wrap=True)
    warn(detail)
    for line in wait_lines(detail.waits):
        out.print(f"waiting for {plain(line)}", soft_wrap=True)
    if newest is None:
        why = headline(run) or told(detail.current.why if detail.current else "")
        return out.print(
            plain(f"no first model: {why}" if why else "a site is creating the first model"), soft_wrap=True
        )
    if cause := failure(run):
        out.print(plain(cause), soft_wrap=True)
    if best := run.best.get(run.metric):
        out.print(f"best {plain(run.metric)}: {best.value:.4g} at {run.id}@{best.version}", soft_wrap=True)
        tested = [n for n in run.recipe.metrics if n in run.best and not n.startswith(VALIDATION)]
        if run.recipe.selects_by and tested:
            out.print("its test results: " + ", ".join(f"{name} {run.best[name].value:.4g}" for name in tested))
    if run.simulation:
        out.print(f"simulated: {many(run.simulation.clients, 'virtual client')}, {run.simulation.backend}")
    if run.privacy:
        show_privacy(run.privacy)
    values = {(m.version, m.name): m.value for m in detail.metrics}
    lived = [r.world for r in detail.rounds if r.world]
    rows = (
        (
            r.n if r.kind == "train" else "final",
            r.state,
            r.attempt,
            sum(a.state == "counted" for a in r.assignments),
            *(_of_world(r) if lived else ()),
            values.get((r.n - 1, "accuracy")),
            values.get((r.n - 1, "loss")),
            told(r.why),
        )
        for r in detail.rounds
    )
    of_world = ("after", "took", "late", "lost") if lived else ()
    names = ("round", "state", "attempt", "counted", *of_world, "accuracy before", "loss before", "reason")
    print_table("Rounds", names, rows)
    if lived:
        down = size(sum(w.down_bytes for w in lived))
        up = size(sum(w.up_bytes for w in lived))
        out.print(f"{took(lived[-1].ends_s)} of simulated time, {down} to the clients, {up} from them")
    if detail.rounds and detail.rounds[-1].groups:
        rows = ((g.n, g.clients, g.left, told(g.why)) for g in detail.rounds[-1].groups)
        print_table(f"Groups of round {detail.rounds[-1].n}", ("group", "clients", "left", "reason"), rows)
    show_contributors(newest)


def _of_world(r: RoundView) -> tuple[object, ...]:
    """A simulated round's end and duration in simulated time, and its late and lost clients."""
    if r.world is None:
        return ("",) * 4
    late = sum(a.late for a in r.assignments)
    return took(r.world.ends_s), took(r.world.seconds), late, sum(a.lost for a in r.assignments) - late


def show_privacy(privacy: PrivacyView) -> None:
    """Print an epsilon with its assumptions."""
    out.print(f"[bold]{privacy.text}[/], spent by {privacy.spent} sums", soft_wrap=True)
    out.print(plain(privacy.meaning), soft_wrap=True)
    out.print(plain("assumed: " + "; ".join(privacy.assumptions)), soft_wrap=True)


def show_version(version: VersionView) -> None:
    """Print a version with its hash, its metrics, its contributors and the missing clients."""
    metrics = plain("".join(f", {name} {value:.4g}" for name, value in sorted(version.metrics.items())))
    out.print(
        f"[bold]{version.run}@{version.n}[/]  {version.bytes} bytes{metrics}, made {version.created_at:%F %T} UTC"
    )
    if version.aliases:
        out.print(f"[bold]{plain(', '.join(version.aliases))}[/] of {plain(version.run_name)}")
    out.print(f"sha256 {version.sha256}" + (f", parent {version.parent}" if version.parent else ""), soft_wrap=True)
    show_contributors(version)


def show_lineage(lineage: LineageView) -> None:
    """Print the origin of a version, and its privacy cost."""
    if lineage.origin:
        out.print(f"its run started from {plain(lineage.origin)}")
    if lineage.creator:
        out.print(f"first model created by {plain(lineage.creator)}")
    known = {"recipe": lineage.recipe, "code": lineage.code, "round manifest": lineage.manifest}
    for what, digest in known.items():
        if digest:
            out.print(f"[dim]{what}[/] {digest}", soft_wrap=True)
    if lineage.privacy:
        show_privacy(lineage.privacy)


def show_contributors(version: VersionView) -> None:
    if not version.n:
        return out.print("version 0 is the initial model, without clients")
    asked = version.contributors + len(version.missing)
    count = f"{version.contributors} of {asked} clients"
    out.print(f"version {version.n} has updates of {count}: {plain(', '.join(version.who))}", soft_wrap=True)
    if version.missing:
        rows = ((m.client, in_words(m.why)) for m in version.missing)
        print_table(f"Missing from version {version.n}", ("client", "reason"), rows)


def show_comparison(
    details: Sequence[RunDetail], versions: Sequence[Sequence[VersionView]], metric: str, as_json: bool
) -> None:
    """Print differences between the runs' recipes, and the cost of reaching the best value that all of them reached."""
    from murmur.web.pages.compare import MOST, compared, costs, differing, left_out, names

    if not 2 <= len(details) <= MOST:
        fail(f"name two to {MOST} runs", USAGE)
    runs = compared(details, versions)
    known = names(runs)
    if metric and parse_metric(metric)[0] not in known:
        raise OperatorError(f"no run has the metric {metric!r}; there are {', '.join(known) or 'none'}")
    metric = metric or next(iter(known), "")
    target, found = (costs(runs, metric) if metric else None) or (None, [])
    metric = metric and parse_metric(metric)[0]
    differ = differing(runs)
    missing = left_out(runs, metric)
    if as_json:
        rows = [
            {"run": cost.run.detail.run.id, "best": cost.best, "epsilon": cost.run.epsilon}
            | ({"measured_without": missing[id]} if (id := cost.run.detail.run.id) in missing else {})
            | {name: getattr(cost.first, name) if cost.first else None for name in ("version", "seconds", "bytes")}
            for cost in found
        ]
        settings = {key: dict(zip([d.run.id for d in details], values, strict=True)) for key, values in differ}
        return print_json({"metric": metric, "reached_by_all": target, "runs": rows, "settings": settings})
    print_table("Different settings", ("setting", *(d.run.id for d in details)), ((k, *v) for k, v in differ))
    if target is None:
        return out.print("none of these runs has metrics yet")
    costly = (
        (c.run.detail.run.id, c.best, c.first and c.first.version, c.first and took(c.first.seconds),
         c.first and size(c.first.bytes), c.run.epsilon)
        for c in found
    )  # fmt: skip
    columns = ("run", f"best {metric}", "version", "seconds", "moved", "epsilon of the run")
    print_table(f"Cost of reaching {metric} {target:.4g}", columns, costly)
    for run, clients in missing.items():
        warning = f"Not comparable: the best or final version of {run} was measured without {', '.join(clients)}."
        out.print(plain(warning), soft_wrap=True)
