"""Output of `murmur client check` and `murmur client plan`."""

from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rich import filesize

from murmur.clients.checks.site_check import SiteUnderCheck, check, check_world_size, inspect
from murmur.clients.offers.open_task_check import check_open_task
from murmur.clients.settings import FILE, Settings, TaskEntry, absolute_reference, load_settings
from murmur.clients.site.prepared_data import cache_option_for_command
from murmur.commands.output import FAILED, out, plain, print_beside, print_json, print_table
from murmur.engine.task.check_result import Activity, CheckResult, Report
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import load_recipe, parse_recipe
from murmur.protocol.system.commands import command_line
from murmur.protocol.task_references import BUILT_IN, OFFERS, names_code

LEVEL_LABELS = {"green": "[green]ok[/]     ", "yellow": "[yellow]warning[/]", "red": "[bold red]error[/]  "}
SUBJECT_WIDTH = 20  # characters
BAR_WIDTH = 30  # characters


def find_site(
    directory: Path, task: str, recipe: Path | None, options: dict[str, Any], *, limit: int, show: bool
) -> SiteUnderCheck:
    """Return what to check: a task of an enrolled client, or one that is given by its code.

    Args:
        directory: The client's folder, which need not exist.
        task: A name in client.toml, file.py:Class or module:Class. Without a client, also a built-in task. If it is
            empty, the recipe's task is checked, or else the client's only one.
        recipe: The recipe's file; None for the default settings.
        options: Task options, which override those in client.toml.
        limit: The maximum number of examples to load.
        show: Whether to show all labels.

    Raises:
        OperatorError: The task is unknown, or none is named.
    """
    run_recipe = load_recipe(recipe) if recipe else None
    settings = load_settings(directory) if (directory / FILE).exists() else None

    if names_code(task) or (settings is None and task in BUILT_IN):
        entry = TaskEntry(reference=absolute_reference(task, Path.cwd()), options=options)
    elif settings is None:
        raise OperatorError(
            f"there is no {directory / FILE}: name the client's folder with --dir, or a task with --task "
            "file.py:Class and --option key=value"
        )
    else:
        if not task and run_recipe:
            task = run_recipe.task
        task = _choose_installed_task(directory, settings, task)
        entry = settings.tasks[task]
        entry = entry.model_copy(update={"options": entry.options | options | cache_option_for_command(settings, task)})

    if run_recipe is None:
        # Without a recipe, no metric is required: the check shows those that the task has.
        run_recipe = parse_recipe({"name": "check", "task": "check" if names_code(task) else task, "metrics": ()})
    return SiteUnderCheck(entry=entry, recipe=run_recipe, settings=settings, limit=limit, show=show)


def _choose_installed_task(directory: Path, settings: Settings, name: str) -> str:
    """Return `name` if client.toml has this task, or the name of its only task if `name` is empty."""
    installed = ", ".join(sorted(settings.tasks)) or "none"
    if not name and len(settings.tasks) == 1:
        name = installed
    if name not in settings.tasks:
        problem = f"there is no task {name!r}" if name else "name the task with --task NAME"
        raise OperatorError(f"{directory / FILE}: {problem} (installed: {installed})")
    return name


def show_finding(finding: CheckResult) -> None:
    """Print one result, followed by its advice."""
    subject = f"{finding.subject:<{SUBJECT_WIDTH}}"
    print_beside(f"{LEVEL_LABELS[finding.level]}  [bold]{plain(subject)}[/] ", plain(finding.said))
    if finding.todo:
        indent = " " * (SUBJECT_WIDTH + 10)  # the level's label and the spaces take 10 characters
        arrow = f"{indent}[dim]→[/] "
        advice = f"[dim]{plain(finding.todo)}[/]"
        if "murmur " in finding.todo:  # a line break within a command would be copied with it
            out.print(arrow + advice, soft_wrap=True)
        else:
            print_beside(arrow, advice)


def activity_text(activity: Activity) -> str:
    """Return the text next to the spinner, with a bar if the task has counted its work."""
    doing = plain(activity.doing or "checking")
    if not activity.total:
        return doing
    filled = "━" * (BAR_WIDTH * activity.done // activity.total)
    rest = "─" * (BAR_WIDTH - len(filled))
    return f"{doing} [green]{filled}[/][dim]{rest}[/] {activity.done:,} of {activity.total:,}"


def check_command(site: SiteUnderCheck, *, as_json: bool) -> int:
    """Check a site, and print each result immediately or all as JSON. Return the exit code: 1 if a result is red."""
    report = Report((lambda finding: None) if as_json else show_finding)
    shows_spinner = not as_json and out.is_terminal
    with out.status("checking") if shows_spinner else nullcontext() as status:
        if status is not None:
            report.on_activity = lambda activity: status.update(activity_text(activity))
        if site.entry.reference.startswith(OFFERS):
            check_open_task(site, report)
        else:
            check(site, report)

    if as_json:
        print_json(report.to_json())
    elif report.ok:
        warning_count = sum(finding.level == "yellow" for finding in report.findings)
        warnings = f", warnings: {warning_count}" if warning_count else ""
        if report.facts.get("gpus_unusable"):
            out.print(f"[bold yellow]ready only on the CPU[/]: the GPUs stay unused{warnings}")
        else:
            out.print(f"[bold green]ready[/] for a round{warnings}")
    else:
        error_count = sum(finding.level == "red" for finding in report.findings)
        out.print(f"[bold red]not ready[/], errors: {error_count}")
    return 0 if report.ok else FAILED


def plan_command(site: SiteUnderCheck, *, as_json: bool) -> int:
    """Print how this site would run the recipe: processes, steps, precision and memory.

    Returns:
        The exit code: 1 if the site can't run it.
    """
    if site.entry.reference.startswith(OFFERS):
        directory = site.settings.directory if site.settings else None
        site_check = command_line("murmur", "client", "check", task=site.recipe.task, dir=directory)
        raise OperatorError(f"an open task has no plan until code is offered: `{site_check}` tries accepted code")

    report = Report()
    with TemporaryDirectory(prefix="murmur-plan-") as folder:
        process_count = check_world_size(site, report)  # 0 if the parallel plan is impossible here
        if process_count:
            # Examines data and model in another process, and adds to `report.facts`.
            inspect(site, report, Path(folder))
    plan = resolve_plan(site, report)
    errors = [finding for finding in report.findings if finding.level == "red"]

    if as_json:
        print_json({"ok": not errors, "plan": plan, "findings": [finding.to_json() for finding in errors]})
    else:
        print_table(f"{site.recipe.task} on this machine", ("what", "is"), _plan_rows(plan))
        for finding in errors:
            out.print(f"{LEVEL_LABELS['red']}  [bold]{plain(finding.subject)}[/] {plain(finding.said)}", soft_wrap=True)
            out.print(f"      [dim]→ {plain(finding.todo)}[/]", soft_wrap=True)
    return FAILED if errors else 0


def resolve_plan(site: SiteUnderCheck, report: Report) -> dict[str, Any]:
    """Return the plan with actual values for the "auto" and 0 settings, from the facts that the report has measured.

    A count is 0 if the check failed before it was known. Memory is in bytes, for the whole model in one process.
    """
    facts = report.facts
    of_task = {name: facts[name] for name in ("optimizer", "batch_size") if name in facts}
    train = site.recipe.train.model_copy(update=of_task)
    processes = facts.get("processes", 0)

    # The replicas of the model divide a batch among them, and each works through its share in micro-batches.
    replicas = processes // _processes_per_replica(site) if processes else 0
    examples_per_replica = _divide_rounding_up(train.batch_size, replicas)
    micro_batch_size = min(train.micro_batch_size, examples_per_replica)

    plan: dict[str, Any] = {
        "processes": processes,
        "of the site": site.processes,  # the processes that it has, of which the plan may use fewer
        "plan from": "client.toml" if site.settings and site.settings.parallel else "the recipe",
        "parallel": {name: getattr(site.parallel, name) for name in type(site.parallel).model_fields},
        "batch_size": train.batch_size,
        "examples of a process in a step": examples_per_replica,
        "micro_batches of a step": _divide_rounding_up(examples_per_replica, micro_batch_size),
        "examples of a micro_batch": micro_batch_size,
        "steps of a round": train.steps_over(facts.get("train_examples", 0)),
        "optimizer": train.optimizer,
        "precision": train.precision,
    }

    # Besides the bytes of each part, the measurement has the precision and the device that it is for.
    if memory := dict(facts.get("memory", {})):
        plan["precision"] = memory.pop("precision")
        plan["device"] = memory.pop("device")
        plan["memory"] = memory | {"sum": sum(memory.values())}
    return plan


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    """Return the quotient, rounded up, or 0 if the divisor is 0."""
    return -(-dividend // divisor) if divisor else 0


def _processes_per_replica(site: SiteUnderCheck) -> int:
    return int(getattr(site.parallel, "model", 1))


def _plan_rows(plan: dict[str, Any]) -> list[tuple[str, Any]]:
    """Flatten a plan into table rows of a name and a value."""
    rows: list[tuple[str, Any]] = []
    for name, value in plan.items():
        if name == "memory":
            rows += [(f"memory: {part}", filesize.decimal(part_bytes)) for part, part_bytes in value.items()]
        elif isinstance(value, dict):
            rows += [(f"{name}.{key}", _explain_parallel_setting(key, setting)) for key, setting in value.items()]
        else:
            rows.append((name, value))
    return rows


def _explain_parallel_setting(key: str, value: Any) -> Any:
    return "0 (all of the site)" if key == "data" and value == 0 else value
