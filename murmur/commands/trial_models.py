"""The first models of the trials that `murmur tune` runs on a coordinator."""

from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from murmur.commands.run.first_model import first_model_if_possible, load_profile
from murmur.commands.run.sample import missing_input
from murmur.commands.run.shared_values import confirmed_values
from murmur.protocol.errors import OperatorError
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.task_references import names_script
from murmur.tuning.coordinator_trials import WithoutValues


class TrialModels:
    """Makes each trial's model on this machine. If a script doesn't run here, the sites do."""

    def __init__(self, code: str, options: dict[str, Any], init: Path | None, *, must_run: bool) -> None:
        self._code = code
        self._options = options
        self._init = init
        self._profile_without_code: TaskProfile | None = None
        self._must_run = must_run
        self._confirmed_values: dict[str, str] = {}
        if not must_run and names_script(code) and missing_input(code):
            self._leave_to_sites()

    def profile(self, recipe: Recipe) -> TaskProfile | None:
        try:
            return load_profile(self._code, self._options, recipe) if self._code else self._profile_without_code
        except OperatorError as error:
            if self._must_run or not error.facts.get("before_loop"):
                raise
            self._leave_to_sites()
            return self._profile_without_code

    @contextmanager
    def first_model(self, recipe: Recipe) -> Generator[Path | WithoutValues]:
        share = partial(self._share, recipe)
        with first_model_if_possible(
            self._code, self._options, recipe, self._init, share=share, must_run=True, with_profile=False
        ) as first:
            if first.file and not first.values:
                yield first.file
            else:
                yield WithoutValues(first.file, first.values or ValuesRequest())

    def _leave_to_sites(self) -> None:
        self._code = ""
        self._profile_without_code = TaskProfile(kind=InputKind.SCRIPT)

    def _share(self, recipe: Recipe, own_values: str) -> str:
        """Let the user confirm the sample's values once."""
        key = repr([own_values, recipe.dp.mode])
        if key not in self._confirmed_values:
            self._confirmed_values[key] = confirmed_values(recipe, own_values)
        return self._confirmed_values[key]
