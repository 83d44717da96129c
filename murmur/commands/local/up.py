"""`murmur up`: runs a coordinator with its dashboard and real agents on this machine, for trying a task.

The folder keeps them: the next `up` continues there. Plain HTTP on loopback is only for trying; use
`murmur coordinator init` for production.
"""

import operator
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.local.site_warnings import printing_site_warnings
from murmur.commands.options import (
    Each,
    Init,
    Option,
    PartitionName,
    Plain,
    RecipeFile,
    Rounds,
    ScriptArguments,
    Set,
    StrategyName,
    format_pair,
    parse_changes,
    parse_values,
    with_script_arguments,
)
from murmur.commands.output import FAILED, USAGE, exit_on_error, fail, out, plain, print_warning, shell_command
from murmur.protocol.errors import OperatorError
from murmur.protocol.partitions import with_partition
from murmur.protocol.site_files import EACH_OPTION, find_paths, options_by_site
from murmur.protocol.task_references import SHARE_OPTION, names_script, split_reference

if TYPE_CHECKING:
    from murmur.clients.settings import TaskEntry
    from murmur.commands.local.federation import LocalFederation
    from murmur.engine.task.task import Task
    from murmur.protocol.recipe import Recipe

CLIENT_NAME = "local"  # of the one site without --sites
TASK_NAME = "my-task"  # as in a new recipe
MAX_SITES = 32  # each needs two processes; `murmur simulate` is for more


@exit_on_error()
def up(
    task: Annotated[
        str, typer.Argument(help="train.py, file.py:Class or module:Class; omit it to continue an earlier `up`")
    ] = "",
    sites: Annotated[
        int | None, typer.Option("--sites", "--clients", min=1, help="divide the data among this many sites, and train")
    ] = None,
    option: Option = None,
    recipe_file: RecipeFile = None,
    set_: Set = None,
    exit_: Annotated[bool, typer.Option("--exit", help="with --sites or --each, exit after the run")] = False,
    baselines: Annotated[
        bool, typer.Option("--baselines", help="with --sites, compare with each site alone, and with all data in one")
    ] = False,
    processes: Annotated[
        int | None, typer.Option(min=1, max=1024, help="training processes of each site \\[default: 1, or as before]")
    ] = None,
    port: Annotated[int, typer.Option(min=1, max=65_535, help="port of the dashboard")] = 8443,
    folder: Annotated[Path, typer.Option("--dir", help="folder for everything; the next `up` continues there")] = Path(
        "murmur-up"
    ),
    arguments: ScriptArguments = None,
    rounds: Rounds = None,
    strategy: StrategyName = "",
    plain_: Plain = False,
    init: Init = None,
    each: Each = None,
    partition: PartitionName = "",
) -> None:
    """Try your script or task with real agents and the dashboard, on this machine.

    With --sites, it divides the data among that many sites, and trains. With --each, every site has its own files.
    """
    from murmur.commands.client.enroll import task_entry
    from murmur.protocol.recipes.inputs import Feature, InputKind

    changes = parse_changes(set_, rounds=rounds, strategy=strategy, plain=plain_)
    paths = find_paths(each) if each else []
    if paths and sites not in (None, len(paths)):
        fail(f"--each names {len(paths)} sites: leave out --sites", USAGE)
    if paths and baselines and names_script(task):
        fail("--baselines can't pool a script's files: run the script alone on all of them instead", USAGE)
    if partition and (paths or not sites or not names_script(task)):
        fail("--partition divides the data of a script among --sites, without --each", USAGE)
    sites = sites or len(paths)
    if not sites and (recipe_file or changes or init or exit_ or baselines):
        fail("--recipe, --set, --rounds, --strategy, --plain, --init, --baselines and --exit need --sites", USAGE)
    if sites and sites > MAX_SITES:
        fail(f"`murmur up` starts at most {MAX_SITES} sites: use `murmur simulate` for more", USAGE)
    if init and baselines:
        fail("the baselines of `murmur up` start from new weights: leave out --init, or use `murmur simulate`", USAGE)
    if not task and (sites or not _enrolled_sites(folder)):
        raise OperatorError("name a script or a task: murmur up train.py --sites 4, or murmur up task.py:Class")

    entry = task_entry(task, with_script_arguments(parse_values(option), task, arguments)) if task else None
    if entry and sites:
        InputKind.of(task).require(Feature.UP)
        recipe = _load_recipe(recipe_file, changes, sites, _run_name(task))
        _train(
            folder,
            port,
            entry,
            _site_entries(entry, sites, paths, partition),
            recipe,
            processes,
            init=init,
            stay=not exit_,
            compares=baselines,
        )
    else:
        _serve(folder, port, entry, processes)


def _site_entries(entry: TaskEntry, sites: int, paths: list[str], partition: str) -> dict[str, TaskEntry]:
    """Return each site's task, with its own path, or else with a share of the data."""
    if paths:
        by_site = options_by_site(entry.options | {EACH_OPTION: paths}, is_script=names_script(entry.reference))
    else:
        numbers = range(1, sites + 1)
        options = with_partition(entry.options, partition)
        by_site = {f"site-{number}": options | {SHARE_OPTION: f"{number}/{sites}"} for number in numbers}
    return {name: entry.model_copy(update={"options": options}) for name, options in by_site.items()}


def _train(
    folder: Path,
    port: int,
    entry: TaskEntry,
    shares: dict[str, TaskEntry],
    recipe: Recipe,
    processes: int | None,
    *,
    init: Path | None,
    stay: bool,
    compares: bool,
) -> None:
    """Start sites with a share of the task's data each, train, and save the final model."""
    from murmur.commands.local.federation import local_federation, open_in_browser
    from murmur.commands.run.watch import watch
    from murmur.protocol.system.threads import processors

    if (earlier_sites := _enrolled_sites(folder)) and earlier_sites.keys() != shares.keys():
        raise OperatorError(f"{folder} has other sites ({', '.join(earlier_sites)}): choose another folder with --dir")

    is_script = names_script(entry.reference)
    script = Path(split_reference(entry.reference)[0]).expanduser().resolve() if is_script else None
    site_folders = {name: folder.resolve() / name for name in shares}
    threads = max(1, processors() // len(shares))
    with local_federation(folder.resolve(), site_folders, script=script, port=port, threads=threads) as federation:
        _stop_open_runs(federation)
        for name, share in shares.items():
            _install(federation, name, site_folders[name], recipe.task, share, processes)

        baselines = None
        if compares:  # this imports torch, which must get its number of threads from `local_federation` first
            from murmur.commands.local.up_baselines import prepare_baselines

            baselines = prepare_baselines(shares, recipe)
        run_id = _start_run(federation, entry, recipe, shares, init)
        link = federation.link(f"/runs/{run_id}")
        out.print(f"Watch it live (the link signs in once): [bold]{plain(link)}[/]", soft_wrap=True)
        if stay:
            open_in_browser(link)

        with printing_site_warnings(federation, [*shares] if is_script else []):
            exit_code = watch(federation.client, run_id, as_json=False, started=True)
        if exit_code != 0:
            fail(f"the run did not finish. {_next_step(federation, run_id, folder)}", FAILED)
        model_file = folder / "model.safetensors"
        _deliver(federation, run_id, model_file)
        if is_script:
            out.print(f"What the script has printed is in {plain(federation.logs)}.", soft_wrap=True)
        if baselines:
            from murmur.protocol.recipes.auto import advice_after_baselines

            run = federation.client.run(run_id).run
            if run.result_version != run.version:  # the baselines don't choose their best version either
                model_file = folder / "last.safetensors"
                federation.client.pull(federation.client.version(f"{run_id}@{run.version}").sha256, model_file)
            values = baselines.show(run, model_file, folder.resolve())
            federation.add_baselines(run_id, values)
            if advice := advice_after_baselines(recipe, values):
                out.print(advice)

        if stay:
            out.print("The dashboard stays up until you press Ctrl-C.")
            federation.serve_until_interrupted()


def _deliver(federation: LocalFederation, run_id: str, model_file: Path) -> None:
    """Download the run's model, also as its library's folder. Both replace those of an earlier run."""
    from murmur.commands.model import library_folder
    from murmur.protocol.library_files import CARD
    from murmur.protocol.tensors import read_layout

    client = federation.client
    version = client.version(run_id)
    client.pull(version.sha256, model_file)
    out.print(f"The model is in [bold]{plain(model_file)}[/].", soft_wrap=True)
    if read_layout(model_file).shared:
        out.print("murmur.load_shared reads its shared values from that file.")

    folder = model_file.with_name("model")
    if (folder / CARD).exists():  # a site with this name has none
        shutil.rmtree(folder)
    library_folder.print_why_no_folder(model_file)
    if library_folder.has_library_folder(model_file):
        library_folder.deliver_folder(model_file, client.card(run_id, version.n), folder)
        library_folder.print_loading(model_file, folder)


def _start_run(
    federation: LocalFederation,
    entry: TaskEntry,
    recipe: Recipe,
    shares: dict[str, TaskEntry],
    init: Path | None,
) -> str:
    """Check the task here, where errors are easiest to read. Then start the agents and a run, and return its id."""
    from murmur.commands.run.first_model import prepare_first_model, with_unused_seed
    from murmur.commands.run.report import print_notes
    from murmur.commands.run.shared_values import announce_values, values_of_sample
    from murmur.commands.training_note import print_training
    from murmur.engine.task.task import load_task
    from murmur.engine.task.task_code import code_digest
    from murmur.engine.task_share import check_shares
    from murmur.protocol.recipes.choices import Choices
    from murmur.protocol.recipes.resolve import resolve
    from murmur.protocol.shared_values import NOT_IN_BUDGET, require_public_sample
    from murmur.web.text.language import many

    if not init:
        recipe = with_unused_seed(recipe, federation.client)
    names = [*shares]
    options = shares[names[0]].options
    is_divided = SHARE_OPTION in options
    is_script = names_script(entry.reference)
    if is_divided:  # a script has its own process anyway
        create = partial(load_task, entry.reference, entry.options, recipe.code_options)
        check_shares(create, run=operator.call if is_script else federation.call)

    def share(own_values: str) -> str:
        if not is_divided:
            return values_of_sample(recipe, own_values, sample=f"the data of {names[0]}")
        require_public_sample(own_values, recipe.dp)
        return announce_values(own_values, "" if recipe.dp.mode == "off" else NOT_IN_BUDGET)

    with ExitStack() as model_file:
        with out.status(f"Starting {plain(Path(entry.reference).name)}") if is_script else nullcontext():
            first = model_file.enter_context(prepare_first_model(entry.reference, options, recipe, init, share=share))
        assert first.profile is not None
        resolved, provenance = resolve(Choices.of(recipe), first.profile, sites=len(names))
        optimizer = ""
        examples = first.script_examples
        if not examples:
            optimizer, examples = _review_task(load_task(entry.reference, options, recipe.code_options), resolved)
        print_notes(provenance)
        for warning in provenance.warnings:
            print_warning(warning)

        for name in names:
            federation.start_agent(name)
        masking = "masked" if recipe.secure.on else "not masked"
        divided = "the training data" if is_script else "the data at random"
        data = (
            f"Divided {divided} among {len(names)} sites" if is_divided else f"{len(names)} sites have their own data"
        )
        epochs = resolved.divided_epochs  # their rounds follow once the sites have counted
        length = many(epochs, "epoch") if epochs else many(resolved.rounds, "round")
        training = f"Training {length}. Updates are {masking}."
        out.print(f"{data}; {names[0]} has {examples:,} training examples. {training}", soft_wrap=True)
        print_training(optimizer, resolved, provenance)

        federation.wait_for_sites()
        code = code_digest(entry.reference)
        values = first.values and first.values.model_copy(update={"renew": True})  # the sites may have other files now
        return federation.client.start_run(
            recipe, first.file, code=code, profile=first.profile, values=values, is_from_code=not init
        )


def _next_step(federation: LocalFederation, run_id: str, folder: Path) -> str:
    """Return what helps after a failed run. All data is the user's, so new sites may repeat what these refuse."""
    from murmur.protocol.reasons import Why

    reasons = federation.client.run(run_id).run.why.with_nested()
    if any(reason.code in (Why.ROWS_CHANGED, Why.OTHER_WEIGHTS) for reason in reasons):
        return f"The sites in {folder} remember earlier runs: for a new trial, choose another folder with --dir"
    return f"The sites' logs are in {folder / 'logs'}"


def _review_task(task: Task, recipe: Recipe) -> tuple[str, int]:
    """Print the warnings that agents only log. Return the task's optimizer in words, and its training examples."""
    from murmur.engine.checks.member_check import unused_members
    from murmur.engine.data.review import review_data
    from murmur.engine.data.sources import read
    from murmur.engine.task.check_result import Report
    from murmur.engine.task.task import task_imports
    from murmur.engine.training.task_settings import review_settings

    with task_imports(task):
        train = read(task, "train")
        review = review_data(task, train, read(task, "test"))
        findings = Report(findings=[*review.warnings, *unused_members(task)])
        optimizer = review_settings(recipe, task, findings, review.loader)
    for warning in findings.findings:
        print_warning(str(warning))

    examples = len(train or ())  # pyright: ignore[reportArgumentType]: read() has checked it
    if not examples:
        raise OperatorError('the task has no training data: its data("train") is empty')
    return optimizer, examples


def _run_name(reference: str) -> str:
    """Return "digits" for digits.py, and "heart" for task.py:Heart."""
    source, class_name = split_reference(reference)
    name = Path(source).stem if names_script(reference) else class_name
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")[:50] or TASK_NAME


def _load_recipe(file: Path | None, changes: dict[str, Any], sites: int, name: str) -> Recipe:
    """Return the file's recipe, or else one in which all sites take part, with masks if there are enough of them."""
    from murmur.protocol.recipe import apply_changes, load_recipe
    from murmur.protocol.recipes.choices import parse_choices
    from murmur.protocol.recipes.privacy import SMALLEST_SUM

    if file is None:
        cohort_size = changes.get("cohort__size") or sites
        presets = {
            "name": name,
            "task": TASK_NAME,
            "cohort.min": cohort_size,
            "cohort.attempts": 1,  # a mistake in the task would only be repeated
            "secure.on": sites >= SMALLEST_SUM,
        }
        recipe = parse_choices(apply_changes({}, changes), presets)
    else:
        recipe = load_recipe(file, **changes)

    if recipe.cohort.min > sites:
        raise OperatorError(f"the recipe needs at least {recipe.cohort.min} sites: use --sites {recipe.cohort.min}")
    return recipe


def _stop_open_runs(federation: LocalFederation) -> None:
    """Stop the runs that an earlier `up` left unfinished, because the task may have changed since."""
    from murmur.client.run_stops import stop_unless_over

    for run in federation.client.runs():
        if run.state in ("running", "paused") and stop_unless_over(federation.client, run.id):
            out.print(f"Stopped the unfinished run {plain(run.id)}.", soft_wrap=True)


def _serve(folder: Path, port: int, entry: TaskEntry | None, processes: int | None) -> None:
    """Start the sites of an earlier `up`, or one new site with all of the task's data, without starting a run."""
    from murmur.commands.local.federation import local_federation
    from murmur.protocol.system.threads import processors

    site_folders = _enrolled_sites(folder)
    if site_folders and entry:
        raise OperatorError(f"{folder} already has a site with tasks in its client.toml: omit the task")
    site_folders = site_folders or {CLIENT_NAME: folder.resolve() / "client"}

    threads = max(1, processors() // len(site_folders))
    with local_federation(folder.resolve(), site_folders, port=port, threads=threads) as federation:
        for name, site_folder in site_folders.items():
            _install(federation, name, site_folder, TASK_NAME, entry, processes)
            federation.start_agent(name)
        federation.wait_for_sites()

        out.print(f"dashboard: [bold]{plain(federation.link())}[/]  (the link works once)", soft_wrap=True)
        out.print(f"[bold]export MURMUR_DATA={shell_command(federation.data)}[/], and in that shell:", soft_wrap=True)
        command = _start_run_command(next(iter(site_folders.values())), len(site_folders))
        out.print(shell_command(*command), soft_wrap=True)
        federation.serve_until_interrupted()


def _enrolled_sites(folder: Path) -> dict[str, Path]:
    """Return the folders of the sites of an earlier `up`, by name."""
    site_folders = [file.parent for file in sorted(folder.resolve().glob("*/client.toml"))]
    return {CLIENT_NAME if path.name == "client" else path.name: path for path in site_folders}


def _install(
    federation: LocalFederation, name: str, folder: Path, task_name: str, entry: TaskEntry | None, processes: int | None
) -> None:
    """Enroll a site unless it exists, and give it this task and this number of processes, if any."""
    from murmur.clients.settings import SitePolicy, absolute_paths, absolute_reference, change_settings, load_settings
    from murmur.clients.site.arguments import SiteArguments
    from murmur.commands.local.federation import admit

    if not (folder / "client.toml").exists():
        # All sites are the user's own, so errors may be shown in full, and any may send the first model.
        policy = SitePolicy(require_secure=False, share_errors=True, create_models=True)
        admit(federation.client, folder, name=name, tasks={}, policy=policy, processes=1)

    enrolled_url = load_settings(folder).coordinator
    if enrolled_url != federation.client.url:
        raise OperatorError(f"the coordinator of {name} was at {enrolled_url}: use the same --port")

    if processes is not None:
        change_settings(folder, (), {"processes": processes})
    if entry is not None:
        reference = absolute_reference(entry.reference, Path.cwd())
        options = absolute_paths(entry.options, Path.cwd())
        declared = [*SiteArguments.of(task_name, entry).declarations.by_name]  # the user owns all of these sites
        values = {"reference": reference, "options": options, "named_args": declared}
        change_settings(folder, ("tasks", task_name), values)


def _start_run_command(site_folder: Path, sites: int) -> Iterator[str]:
    """Yield the words of the command that starts a run of a site's first task."""
    from murmur.clients.settings import load_settings
    from murmur.protocol.recipes.privacy import SMALLEST_SUM

    (name, entry), *_ = load_settings(site_folder).tasks.items()
    yield from ("murmur", "run", "start", entry.reference, "--watch")
    for key, value in entry.options.items():
        yield from ("--option", format_pair(key, value))
    yield from ("--set", f"task={name}")
    if sites < SMALLEST_SUM:
        yield "--plain"
