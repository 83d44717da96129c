"""The page for starting a run: a recipe as a form or as text, an estimate, and errors at their fields."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any
from urllib.parse import quote, urlencode

from fastapi import Depends
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.mistakes import Mistake
from murmur.protocol.recipe import Recipe, new_seed
from murmur.protocol.views import RunEstimate, VersionView
from murmur.protocol.views.roles import Account

from ..console import Console
from ..text.language import _
from . import recipe_form

SITES, MOST_BOXES = "cohort.clients", 100  # with more clients, their names are typed
MOST_MODELS = 60  # in the list of initial models; others are selected by hash


async def fields_of(request: Request) -> dict[str, str]:
    """The form data, with one value per field; the chosen sites are joined by commas."""
    async with request.form(max_files=0, max_fields=300 + MOST_BOXES) as form:
        fields = {name: value for name, value in form.items() if isinstance(value, str)}
        return fields | ({SITES: ", ".join(map(str, form.getlist(SITES)))} if SITES in fields else {})


Fields = Annotated[dict[str, str], Depends(fields_of)]


@dataclass(kw_only=True, slots=True)
class Draft:
    """A run before its start: the fields or the text, errors, and the estimate."""

    fields: Mapping[str, str] = field(default_factory=dict[str, str])
    text: str | None = None
    model: str = ""
    wrong: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    estimate: RunEstimate | None = None
    recipe: Recipe | None = None

    @property
    def by_text(self) -> bool:
        return self.text is not None


class Starting:
    """The two routes of the page. html: renders a template with a status."""

    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def form(self, request: Request, source: str = "", text: bool = False) -> Response:
        """The page, empty, or with the recipe and the initial model of the run `source`."""
        values: dict[str, Any] = {}
        model = ""
        if source:
            run = self._console.run(source, rounds=0).run
            values = run.recipe.model_dump(mode="json") | run.model_dump(include={"description", "tags"})
            if run.recipe.secure.on:  # sites refuse a second sum of the same updates over other clients
                values["seed"] = new_seed()
            first = [v.sha256 for v in self._console.versions(source, n=0) if not v.deleted]
            model = first[0] if first else ""
        known = {f.key for s in recipe_form.sections() for f in s.fields}
        changes = {key: value for key, value in request.query_params.items() if key in known}  # train.lr=0.01
        fields = recipe_form.filled(values) | changes
        if not fields["task"] and len(tasks := self._tasks()) == 1:
            (fields["task"],) = tasks
        values = recipe_form.values_of(fields)
        draft = Draft(fields=fields, model=model, text=recipe_form.as_toml(values) if text else None)
        return self._page(request, draft)

    def submit(self, request: Request, given: Fields) -> Response:
        """Check, estimate or start the run; or switch between form and text."""
        draft, values = self._draft(given)
        action = given.get("action", "check")
        if action == "text" and values is not None:
            return self._page(request, Draft(fields=given, text=recipe_form.as_toml(values), model=draft.model))
        if values is not None:
            self._check(draft, values)
        if action == "fields" and draft.recipe is not None:
            assert values is not None
            return self._page(request, Draft(fields=recipe_form.filled(values), model=draft.model))
        if draft.recipe is None or draft.wrong:
            return self._page(request, draft, 422)
        if action == "start":
            try:
                who: Account = request.state.account
                run = self._console.start_run(draft.recipe, draft.model or None, by=who.name, owner=who.id)
                return RedirectResponse(f"/runs/{quote(run, safe='')}", 303)
            except MurmurError as error:
                draft.wrong, draft.estimate = _by_field(error), None
                return self._page(request, draft, error.status if error.status < 500 else 422)
        return self._page(request, draft)

    def _draft(self, given: Mapping[str, str]) -> tuple[Draft, dict[str, Any] | None]:
        """The input, and a recipe's values from it; None if the text is not valid TOML."""
        model = given.get("sha256", "").strip().lower() or given.get("model", "")
        if "recipe" not in given:
            return Draft(fields=given, model=model), recipe_form.values_of(given)
        text = given["recipe"].replace("\r\n", "\n")
        draft = Draft(text=text, model=model)
        try:
            return draft, recipe_form.of_toml(text)
        except (ValueError, RecursionError) as error:
            draft.wrong = {"": [_("Invalid TOML: {why}.", why=error)]}
            return draft, None

    def _check(self, draft: Draft, values: dict[str, Any]) -> None:
        """Add the recipe and its estimate, or the errors."""
        draft.recipe, found = recipe_form.checked(values)
        draft.wrong = recipe_form.by_field(found)
        if draft.model and not DIGEST.fullmatch(draft.model):
            draft.wrong.setdefault("model", []).append(
                _("Choose an initial model, or enter the SHA-256 of an uploaded one.")
            )
        if draft.recipe and draft.recipe.task in self._studies() and not draft.recipe.strategy.custom:
            draft.wrong["task"] = [_("{task} is a study. Ask a question on its page.", task=draft.recipe.task)]
        if draft.recipe is None or draft.wrong:
            return
        try:
            draft.estimate = self._console.estimate(draft.recipe, draft.model or None)
        except MurmurError as error:
            if isinstance(error, NotFound):
                draft.wrong = {
                    "model": [_("No model with this SHA-256 is stored here ({hash}…).", hash=draft.model[:12])]
                }
            else:
                draft.wrong = _by_field(error)

    def _page(self, request: Request, draft: Draft, status: int = 200) -> Response:
        models = self._models()
        clients = [c for c in self._console.clients() if c.state == "active"]
        chosen = draft.fields.get(SITES, "").replace(",", " ").split()
        return self._html(
            request,
            "start.html",
            status,
            draft=draft,
            sections=recipe_form.arranged(),
            presets=[(name, urlencode(changes)) for name, changes in recipe_form.PRESETS.items()],
            models=models,
            other=draft.model if draft.model not in {v.sha256 for v in models} else "",
            tasks=self._tasks(),
            chosen=chosen,
            boxes=clients if len(clients) <= MOST_BOXES and {*chosen} <= {c.id for c in clients} else [],
            flower=any(c.info.get("defaults") for c in clients),
            open=[s.key for s in recipe_form.arranged() if _is_open(s, draft)],
        )

    def _tasks(self) -> dict[str, int]:
        """The tasks that sites offer, with the number of their clients that are online."""
        clients = [c for c in self._console.clients() if c.state == "active"]
        names = sorted({task for c in clients for task in c.info.get("tasks", ())} - self._studies())
        return {task: sum(c.online and task in c.info.get("tasks", ()) for c in clients) for task in names}

    def _studies(self) -> set[str]:
        return {study for client in self._console.clients() for study in client.info.get("studies", ())}

    def _models(self) -> list[VersionView]:
        """Possible initial models: the newest version and the initial model of each run."""
        newest: dict[str, VersionView] = {}
        first: dict[str, VersionView] = {}
        for v in self._console.first_and_newest(MOST_MODELS):
            if v.run not in newest:
                newest[v.run] = v
            if v.n == 0:
                first[v.run] = v
        unique = {v.sha256: v for run, v in newest.items() for v in (v, first.get(run, v)) if not v.deleted}
        return list(unique.values())[:MOST_MODELS]


def _by_field(error: MurmurError) -> dict[str, list[str]]:
    key = str(error.facts.get("key", ""))
    return recipe_form.by_field([Mistake((key,) if key else (), error.detail)])


def _is_open(section: recipe_form.FormSection, draft: Draft) -> bool:
    """Whether a section is initially open: common ones, and those with changes or errors."""
    changed = any(draft.fields.get(f.key, f.default) != f.default for f in section.fields)
    return section.key in recipe_form.OPEN or changed or any(f.key in draft.wrong for f in section.fields)
