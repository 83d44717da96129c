"""`murmur.tune`: search a recipe's hyper-parameters, in simulation or by runs on a coordinator."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from murmur.client import Client
from murmur.privacy.dp.plan import event_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.system import toml
from murmur.protocol.views import OVER, RunDetail
from murmur.simulation.search.privacy_cost import ALL_CLIENTS, Spent, joined
from murmur.simulation.search.search import Pruned, Pruner, RunningTrial, Search, Trial, search
from murmur.simulation.search.space import Value, parse_space

if TYPE_CHECKING:
    from murmur.simulation import Federation, Round

TABLE = ("metric", "trials", "seed", "pruner", "budget", "space")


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
    first_model: Callable[[Recipe], AbstractContextManager[Path]] | None = None,
    on_start: Callable[[int, Mapping[str, Value]], None] | None = None,
    on_trial: Callable[[Trial], None] | None = None,
) -> Search:
    """Search for the best settings of a recipe with Optuna. Each trial is a complete run; poor ones are stopped early.

    A failed trial does not end the search; an error in a client's code does.

    Args:
        recipe: A recipe file, a folder with one, or its values. Its table [tune] can have the settings below.
        federation: As for `simulate`, with `clients` and `options`; by default, the recipe's folder.
        space: Values by dotted name: "1e-3..1e-1:log", "8..64:8", a list of choices, or one value for all trials.
        metric: "accuracy", "loss", or with a direction "name:min" or "name:max".
        budget: Maximum epsilon of all trials together; by default dp.budget of the recipe.
        folder: Where the search is stored. The same call continues an interrupted search.
        clients: As for `simulate`.
        options: As for `simulate`.
        coordinator: Runs the trials on this coordinator instead.
        first_model: The model that trials on a coordinator start from.

    Raises:
        OperatorError: For invalid settings.
    """
    values, place = recipe_values(recipe)
    said = _table(values.pop("tune", {}))
    varied, base = parse_space({**_flat(said.get("space", {})), **_flat(space or {})}, values)
    settled = parse_recipe(dict(base))
    if coordinator is not None:
        if settled.dp.mode == "local" and (budget or said.get("budget")):
            raise OperatorError(
                'with dp.mode = "local", every site has its own ledger and budget: leave out the search\'s '
                "budget, or simulate"
            )
        if first_model is None:
            raise OperatorError("runs on a coordinator need a first model: use first_model, --task or --init")
        backend: SimulatedTrials | OnCoordinator = OnCoordinator(coordinator, first_model, Path(folder).resolve().name)
    else:
        source = federation if federation is not None else place
        if source is None:
            raise OperatorError("name a federation to simulate, as for murmur.simulate")
        backend = SimulatedTrials(_federation(source, clients, options))

    def chosen(name: str, given: Any, otherwise: Any) -> Any:
        return given if given is not None else said.get(name, otherwise)

    return search(
        base,
        varied,
        backend,
        folder=Path(folder),
        metric=chosen("metric", metric, settled.selects_by or "accuracy"),
        trials=chosen("trials", trials, 0),
        seed=chosen("seed", seed, settled.seed),
        pruner=chosen("pruner", pruner, "median"),
        budget=chosen("budget", budget, settled.dp.budget),
        on_start=on_start,
        on_trial=on_trial,
    )


def recipe_values(recipe: Path | str | Mapping[str, Any]) -> tuple[dict[str, Any], Path | None]:
    """The unvalidated values of a recipe file, and its folder."""
    if isinstance(recipe, Mapping):
        return dict(recipe), None
    path = Path(recipe).expanduser()
    path = path / "recipe.toml" if path.is_dir() else path
    try:
        return toml.parse(path.read_bytes()), path.parent
    except OSError as error:
        raise OperatorError(f"cannot read the recipe {path}: {error.strerror}") from None
    except ValueError as error:
        raise OperatorError(f"{path} is not valid TOML: {error}") from None


def _flat(given: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten to dotted names, so that the caller's values replace those of the file."""
    found: dict[str, Any] = {}
    for name, value in given.items():
        found |= _flat(value, f"{prefix}{name}.") if isinstance(value, Mapping) else {f"{prefix}{name}": value}
    return found


def _table(said: Any) -> Mapping[str, Any]:
    kinds: dict[str, Any] = {"metric": str, "trials": int, "seed": int, "pruner": str, "budget": (int, float)}
    if not isinstance(said, Mapping):
        raise OperatorError("[tune] is a table of a recipe")
    if unknown := set(said) - set(TABLE):
        raise OperatorError(f"[tune] has no {min(unknown)!r}; it has {', '.join(TABLE)}")
    for name, kind in (kinds | {"space": Mapping}).items():
        if name in said and (not isinstance(said[name], kind) or isinstance(said[name], bool)):
            raise OperatorError(f"[tune] {name} = {said[name]!r} has the wrong type")
    if said.get("pruner", "none") not in get_args(Pruner):
        raise OperatorError(f"[tune] pruner = {said['pruner']!r}: {', '.join(get_args(Pruner))}")
    return said


def _federation(source: Any, clients: int | None, options: Mapping[str, Any] | None) -> Federation:
    from murmur.simulation import as_federation, find_federation

    if isinstance(source, str | Path):
        return find_federation(str(source), clients, options)[0]
    return as_federation(source, clients, options)


class SimulatedTrials:
    """Runs trials in the simulator, with clients that are created once."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self._examples: dict[str, int] = {}

    def cost(self, recipe: Recipe) -> Spent:
        if recipe.dp.of_clients:
            return {ALL_CLIENTS: (event_of(recipe.dp),) * recipe.rounds}
        return {client: found * recipe.rounds for client, found in self._training(recipe, self._federation.ids).items()}

    def run(self, attempt: RunningTrial) -> Mapping[str, float]:
        from murmur.simulation import simulate

        recipe = attempt.recipe
        before = dict(attempt.spent)

        def on_round(done: Round) -> None:
            now: Spent = self._training(recipe, done.cohort)
            if recipe.dp.of_clients:
                now = {ALL_CLIENTS: (event_of(recipe.dp),)}
            for whose, events in now.items():
                before[whose] = joined((*before.get(whose, ()), *events))
            if now:
                attempt.spend(before)
            if done.n > 1:  # a round measures its initial version
                attempt.report(done.n - 1, done.metrics)

        needs_masks = recipe.dp.mode == "distributed" or recipe.secure.groups
        return simulate(
            self._federation, recipe, secure=None if needs_masks else False, on_round=on_round, progress=False
        ).final

    def _training(self, recipe: Recipe, clients: tuple[str, ...]) -> dict[str, tuple[Any, ...]]:
        """The privacy cost of one round of DP-SGD for each of these clients; empty without it."""
        from murmur.clients.site.privacy_ledger import training_event

        if recipe.dp.mode != "local":
            return {}
        return {c: (training_event(recipe.train, recipe.dp, self._count(c)),) for c in clients}

    def _count(self, client: str) -> int:
        if client not in self._examples:
            train: Any = self._federation.task(client).data("train")
            self._examples[client] = len(train) if train is not None else 0
        return self._examples[client]


class OnCoordinator:
    """Runs trials one after the other as runs on a coordinator; stops pruned ones.

    If a search is interrupted, its run continues, and is found again when the search resumes.
    """

    def __init__(
        self, client: Client, first_model: Callable[[Recipe], AbstractContextManager[Path]], search: str
    ) -> None:
        self._client = client
        self._first_model = first_model
        self._search = search

    def cost(self, recipe: Recipe) -> Spent:
        """The cost of client-level privacy. With dp.mode = "local", only the sites' own ledgers know it."""
        return {ALL_CLIENTS: (event_of(recipe.dp),) * recipe.rounds} if recipe.dp.of_clients else {}

    def run(self, attempt: RunningTrial) -> Mapping[str, float]:
        run = attempt.kept("run") or self._start(attempt)
        attempt.keep("run", run)
        try:
            for event in self._client.watch(run):
                if event.kind == "model" or (event.kind == "phase" and event.data.get("state") == "committed"):
                    self._tell(attempt, self._client.run(run))
        except Pruned:
            self._client.stop_run(run)
            self._spend(attempt, self._client.run(run))
            raise
        detail = self._client.run(run)
        self._spend(attempt, detail)
        if detail.run.state != "finished":
            raise OperatorError(f"run {run} is {detail.run.state}: {detail.run.reason}")
        return {m.name: m.value for m in detail.metrics if m.version == detail.run.version}

    def _start(self, attempt: RunningTrial) -> str:
        """Start the attempt's run, or find the one that was started just before this search was killed."""
        name = f"{attempt.recipe.name[:30]}.{_name(self._search)[:24]}.{attempt.n}"
        recipe = attempt.recipe.model_copy(update={"name": name, "seed": attempt.recipe.seed})  # the same in all trials
        going = (r.id for r in self._client.runs(name=name) if r.recipe == recipe and r.state not in OVER)
        if found := next(going, None):
            return found
        with self._first_model(recipe) as path:
            return self._client.start_run(recipe, path)

    def _tell(self, attempt: RunningTrial, detail: RunDetail) -> None:
        self._spend(attempt, detail)
        for version in sorted({m.version for m in detail.metrics} - {0}):
            attempt.report(version, {m.name: m.value for m in detail.metrics if m.version == version})

    @staticmethod
    def _spend(attempt: RunningTrial, detail: RunDetail) -> None:
        if detail.run.privacy and attempt.recipe.dp.of_clients and detail.run.privacy.spent:
            attempt.spend({ALL_CLIENTS: (event_of(attempt.recipe.dp),) * detail.run.privacy.spent})


def _name(text: str) -> str:
    return "".join(c if c.isascii() and (c.isalnum() or c in "_.-") else "-" for c in text.lower()) or "search"
