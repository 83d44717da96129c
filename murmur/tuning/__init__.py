"""`murmur.tune`: search a recipe's hyper-parameters, in simulation or by runs on a coordinator."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from murmur.client import Client
from murmur.privacy.dp.plan import event_of
from murmur.protocol.arguments import is_value
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.metrics import default_metric, parse_metric
from murmur.protocol.open_metrics import OPEN_METRICS, stands_for
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.choices import Choices, settings_of
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.provenance import Source
from murmur.protocol.recipes.resolve import Resolved
from murmur.protocol.system import toml
from murmur.protocol.task_references import names_code
from murmur.simulation.search.effects import require_effect, script_arguments
from murmur.simulation.search.privacy_cost import ALL_CLIENTS, Spent, merge_equal_events
from murmur.simulation.search.search import Pruner, RunningTrial, Search, Trial, search
from murmur.simulation.search.space import Value, parse_space, with_changes
from murmur.tuning.coordinator_trials import CoordinatorTrials, FirstModels, model_of_sites

if TYPE_CHECKING:
    from murmur.simulation import Federation, Round

TUNE_KEYS = ("metric", "trials", "seed", "pruner", "budget", "space")  # of a recipe's table [tune]
COST_SETTINGS = ("rounds", "dp.", "cohort.", "strategy.weighting")  # those that decide the privacy cost


def tune(
    recipe: Path | str | Mapping[str, Any],
    federation: Any = None,
    *,
    space: Mapping[str, Any] | None = None,
    metric: str | None = None,
    trials: int | None = None,
    seed: int | None = None,
    pruner: Pruner | None = None,
    budget: float | None = None,
    folder: Path | str = "murmur-tune",
    clients: int | None = None,
    options: Mapping[str, Any] | None = None,
    coordinator: Client | None = None,
    first_model: FirstModels | None = None,
    on_start: Callable[[int, Mapping[str, Value]], None] | None = None,
    on_trial: Callable[[Trial], None] | None = None,
    init: Path | str | None = None,
    profile: Callable[[Recipe], TaskProfile | None] | None = None,
) -> Search:
    """Search for the best settings of a recipe with Optuna. Each trial is a complete run; poor ones are stopped early.

    A failed trial does not end the search; an error in a client's code does.

    Args:
        recipe: A recipe file, a folder with one, or its values. Its table [tune] can have the settings below.
        federation: As for `simulate`, with `clients` and `options`; by default, the recipe's folder.
        space: Values by dotted name: "1e-3..1e-1:log", "8..64:8", a list of choices, or one value for all trials.
            "args.lr" stands for a script's own argument --lr.
        metric: "accuracy", "loss", or with a direction "name:min" or "name:max".
        trials: The number of trials, including those of earlier calls; by default one for each point of a grid, or 20.
        seed: The seed of the search; by default the recipe's.
        pruner: The rule that ends unpromising trials early; by default "median".
        budget: Maximum epsilon of all trials together; by default dp.budget of the recipe.
        folder: Where the search is stored. The same call continues an interrupted search.
        clients: As for `simulate`.
        options: As for `simulate`.
        coordinator: Runs the trials on this coordinator instead.
        first_model: The model that trials on a coordinator start from: for a recipe, a context manager with its file.
        on_start: Called with the number and the values of each trial before it runs.
        on_trial: Called with each finished trial.
        init: As for `simulate`.
        profile: Returns the task's own settings, for trials on a coordinator. The command passes it with --task.

    Returns:
        The search with its trials.

    Raises:
        OperatorError: For invalid settings.
    """
    values, recipe_folder = read_recipe_values(recipe)
    tune_table = _validate_tune_table(values.pop("tune", {}))
    # With dotted names, each of the caller's entries replaces only that entry of the file.
    of_recipe = _flatten({"args": values.pop("args", {})})
    flat_space = of_recipe | _flatten(tune_table.get("space", {})) | _flatten(space or {})
    # Ranges and lists are searched. Single values are applied to the recipe's values.
    search_space, base_values = parse_space(flat_space, values)
    base_recipe = parse_recipe(dict(base_values))
    first_point = {key: dimension.boundary_values[0] for key, dimension in search_space.items()}
    fixed_arguments = script_arguments({key: value for key, value in flat_space.items() if key not in search_space})

    backend: SimulatedTrials | CoordinatorTrials
    if coordinator is not None:
        if base_recipe.dp.mode == "local" and (budget or tune_table.get("budget")):
            raise OperatorError(
                'with dp.mode = "local", every site has its own ledger and budget: leave out the search\'s '
                "budget, or simulate"
            )
        if first_model is None and not script_arguments(flat_space):
            raise OperatorError("runs on a coordinator need a first model: use first_model, --task or --init")
        search_name = Path(folder).resolve().name
        backend = CoordinatorTrials(coordinator, first_model or model_of_sites, search_name, profile, fixed_arguments)
    else:
        source = federation if federation is not None else recipe_folder
        if source is None:
            raise OperatorError("name a federation to simulate, as for murmur.simulate")
        if isinstance(source, str) and names_code(source):  # before it gets arguments that it may not take
            require_effect(InputKind.of(source), search_space)
        load = partial(_load_federation, source, clients, {**(options or {}), **fixed_arguments}, base_recipe)
        backend = SimulatedTrials(load, script_arguments(first_point), init)

    resolved = backend.resolve(parse_recipe(with_changes(base_values, first_point)))
    require_effect(resolved.provenance.profile.kind, search_space)
    base_values = with_changes(base_values, _cost_of_app(resolved))
    base_recipe = resolved.recipe
    has_budget = budget or tune_table.get("budget") or base_recipe.dp.budget
    if has_budget and script_arguments(search_space) and "rounds" not in base_values:
        raise OperatorError("a script's arguments may change its epochs, and so the cost of a trial: set rounds")

    def choose_setting(name: str, argument: Any, default: Any) -> Any:
        """Prefer the argument, then the table [tune], then the default."""
        return argument if argument is not None else tune_table.get(name, default)

    searched_metric = choose_setting("metric", metric, _default_metric(resolved))
    awaits_metrics = resolved.provenance.profile.kind is InputKind.SCRIPT and not resolved.provenance.profile.is_loaded
    if coordinator is not None and "metrics" not in search_space and not awaits_metrics:  # before sites work in vain
        _require_measured(searched_metric, base_recipe)
    names_strategy = "strategy.name" in (*Choices.of(parse_recipe(dict(base_values))).decided, *search_space)
    result = search(
        base_values,
        search_space,
        backend,
        folder=Path(folder),
        metric=searched_metric,
        trials=choose_setting("trials", trials, default=0),  # 0: each point of a grid, or else 20
        seed=choose_setting("seed", seed, base_recipe.seed),
        pruner=choose_setting("pruner", pruner, "median"),
        budget=choose_setting("budget", budget, base_recipe.dp.budget),
        has_default_strategy=not names_strategy and resolved.provenance.profile.kind is not InputKind.FLOWER,
        on_start=on_start,
        on_trial=on_trial,
    )
    best_arguments = fixed_arguments | script_arguments(result.best.params if result.best else {})
    args = {name: value for name, value in best_arguments.items() if is_value(value)}  # a recipe has no switches
    return replace(result, recipe={**result.recipe, "args": args}) if args else result


def _cost_of_app(resolved: Resolved) -> dict[str, Any]:
    """Return a Flower app's rounds and noise. A search stores them, because they decide what its trials have cost."""
    recipe, provenance = resolved
    if provenance.profile.kind is not InputKind.FLOWER:
        return {}
    adopted = {key: value for key, value in settings_of(recipe).items() if provenance.sources.get(key) is Source.TASK}
    deciding = "rounds" if adopted.get("dp.mode", "off") == "off" else COST_SETTINGS
    return {key: value for key, value in adopted.items() if key.startswith(deciding)}


def _default_metric(resolved: Resolved) -> str:
    """Return the recipe's validation metric, else the accuracy, or its first metric if it doesn't measure that."""
    recipe, provenance = resolved
    if recipe.selects_by:
        return recipe.selects_by
    known_names = [name for name in provenance.profile.metrics if name != OPEN_METRICS]
    if provenance.profile.kind is InputKind.SCRIPT and known_names:  # it may measure no loss
        return default_metric(known_names)
    return "accuracy" if "accuracy" in recipe.metrics else next(iter(recipe.metrics), "accuracy")


def _require_measured(metric: str, recipe: Recipe) -> None:
    """Raise OperatorError if no trial would have a value of the metric."""
    name, _direction = parse_metric(metric)
    if not stands_for((*recipe.metrics, *OF_TRAINING), name):
        measured = ", ".join(recipe.metrics) or "none"
        raise OperatorError(f"the recipe has no metric {name!r} (it has: {measured}): name it in the recipe's metrics")


def read_recipe_values(recipe: Path | str | Mapping[str, Any]) -> tuple[dict[str, Any], Path | None]:
    """Return a recipe's unvalidated values, and the folder of its file; None if it was given as values."""
    if isinstance(recipe, Mapping):
        return dict(recipe), None

    path = Path(recipe).expanduser()
    if path.is_dir():
        path = path / "recipe.toml"
    try:
        return toml.parse(path.read_bytes()), path.parent
    except OSError as error:
        raise OperatorError(f"cannot read the recipe {path}: {error.strerror}") from None
    except ValueError as error:
        raise OperatorError(f"{path} is not valid TOML: {error}") from None


def _flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested tables to dotted names: `{"train": {"lr": 1}}` becomes `{"train.lr": 1}`."""
    flat: dict[str, Any] = {}
    for name, value in table.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, f"{prefix}{name}.")
        else:
            flat[f"{prefix}{name}"] = value
    return flat


def _validate_tune_table(table: Any) -> Mapping[str, Any]:
    """Return a recipe's table [tune] unchanged, or raise OperatorError for an unknown key or an invalid value."""
    if not isinstance(table, Mapping):
        raise OperatorError("[tune] is a table of a recipe")
    if unknown_keys := set(table) - set(TUNE_KEYS):
        raise OperatorError(f"[tune] has no {min(unknown_keys)!r}; it has {', '.join(TUNE_KEYS)}")

    types: dict[str, Any] = {
        "metric": str,
        "trials": int,
        "seed": int,
        "pruner": str,
        "budget": (int, float),
        "space": Mapping,
    }
    for name, expected_type in types.items():
        # A bool would pass as an int.
        if name in table and (not isinstance(table[name], expected_type) or isinstance(table[name], bool)):
            raise OperatorError(f"[tune] {name} = {table[name]!r} has the wrong type")

    if table.get("pruner", "none") not in get_args(Pruner):
        raise OperatorError(f"[tune] pruner = {table['pruner']!r}: {', '.join(get_args(Pruner))}")
    return table


def _load_federation(
    source: Any, clients: int | None, options: Mapping[str, Any], recipe: Recipe, arguments: Mapping[str, Any]
) -> Federation:
    """Return the federation that a path or name refers to, or that an object given to `simulate` stands for."""
    from murmur.simulation.federation import default_clients, find_source, load_federation

    if clients is None and isinstance(source, str | Path):
        clients = default_clients(find_source(str(source)), options)
    return load_federation(source, clients, {**options, **arguments}, recipe)[0]


def _masks_of(recipe: Recipe) -> bool | None:
    """Return the `secure` of a trial: off, or None to keep the recipe's if other settings need masks."""
    return None if recipe.dp.mode == "distributed" or recipe.secure.groups else False


class SimulatedTrials:
    """A search's backend that runs trials in the simulator. Trials share their clients, unless arguments vary."""

    def __init__(
        self, load: Callable[[Mapping[str, Any]], Federation], arguments: Mapping[str, Any], init: Path | str | None
    ) -> None:
        """`load` returns the clients for a script's arguments, of which `arguments` are those of some trial."""
        self._load = load
        self._federation = load(arguments)
        self._init = init
        self._example_counts: dict[str, int] = {}

    def resolve(self, recipe: Recipe) -> Resolved:
        """Return the settings with which a trial would run."""
        from murmur.simulation.resolve_recipe import resolve_recipe

        federation = self._federation.with_task_options(recipe.code_options)
        with federation.returning_modules():
            return resolve_recipe(recipe, federation, secure=_masks_of(recipe))

    def cost(self, recipe: Recipe) -> Spent:
        """Return the privacy events of a whole run by ledger: one ledger for all clients, or with local DP one each."""
        recipe = self.resolve(recipe).recipe
        if recipe.dp.of_clients:
            return {ALL_CLIENTS: (event_of(recipe.dp),) * recipe.rounds}
        round_cost = self._local_round_cost(recipe, self._federation.ids)
        return {client: events * recipe.rounds for client, events in round_cost.items()}

    def run(self, attempt: RunningTrial) -> Mapping[str, float]:
        """Simulate a trial's recipe, and return the metrics of its final version.

        After each round, the trial gets its total privacy cost so far, and the new metrics. Reporting these raises
        `Pruned` if the trial should end early.
        """
        from murmur.simulation import simulate

        recipe = attempt.recipe
        total_cost = dict(attempt.spent)  # includes what the trial spent before a restart

        def on_round(finished_round: Round) -> None:
            round_cost: Spent = self._local_round_cost(recipe, finished_round.cohort)
            if recipe.dp.of_clients:  # central or distributed DP, which has one ledger for all clients
                round_cost = {ALL_CLIENTS: (event_of(recipe.dp),)}
            for ledger, events in round_cost.items():
                earlier_events = total_cost.get(ledger, ())
                total_cost[ledger] = merge_equal_events((*earlier_events, *events))
            if round_cost:
                attempt.spend(total_cost)

            # Round n measures version n - 1, which it starts from. The untrained version 0 is not reported.
            if finished_round.n > 1:
                attempt.report(finished_round.n - 1, finished_round.metrics)

        federation = self._load(attempt.script_arguments) if attempt.script_arguments else self._federation
        secure = _masks_of(recipe)
        history = simulate(federation, recipe, secure=secure, init=self._init, on_round=on_round, progress=False)
        attempt.final_version = history.recipe.rounds
        return history.final

    def _local_round_cost(self, recipe: Recipe, clients: tuple[str, ...]) -> dict[str, tuple[Any, ...]]:
        """Return the privacy cost of one round of DP-SGD for each of these clients; nothing without local DP."""
        from murmur.privacy.dp.local_training import training_event

        if recipe.dp.mode != "local":
            return {}
        return {client: (training_event(recipe.train, recipe.dp, self._count_examples(client)),) for client in clients}

    def _count_examples(self, client: str) -> int:
        if client not in self._example_counts:
            from murmur.engine.inspect.extra_calls import count_training_examples

            self._example_counts[client] = count_training_examples(client, self._federation.task(client)) or 0
        return self._example_counts[client]
