"""The page for starting a run: a recipe as a form or as text, an estimate, and errors at their fields."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple
from urllib.parse import quote

from fastapi import Depends
from starlette.datastructures import UploadFile
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.arguments import ARGUMENTS, MAX_ARGUMENTS
from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import MurmurError, NotFound, TooLarge
from murmur.protocol.mistakes import Mistake
from murmur.protocol.offers import MAX_FILES, OPEN, Offer
from murmur.protocol.recipe import Recipe, new_seed, parse_recipe
from murmur.protocol.recipes.clones import keeps_first_model, values_to_repeat
from murmur.protocol.recipes.site_arguments import how_to_open
from murmur.protocol.recipes.sites import codes_at_sites, profile_at_sites, sites_with_task
from murmur.protocol.views import RunEstimate, VersionView
from murmur.protocol.views.roles import Account

from ..console import Console
from ..security import MAX_FORM_BYTES
from ..text.language import _
from . import recipe_form
from .offered_script import offer_of_upload
from .script_form import is_script_at, presets_for, runs_script, sections_for

SITES_KEY = "cohort.clients"
SCRIPT_KEY = "script"  # the field for uploads
MAX_CHECKBOXES = 100  # with more clients, their names are typed
MAX_MODELS = 60  # in the list of initial models; others are selected by hash


async def read_fields(request: Request) -> dict[str, str]:
    """Return the data of a form without files, with one value per field."""
    return (await read_form(request)).fields


Fields = Annotated[dict[str, str], Depends(read_fields)]


class Submitted(NamedTuple):
    """The form's fields with one value each, and its uploaded files by name. The chosen sites are joined by commas."""

    fields: dict[str, str]
    files: dict[str, bytes]


async def read_form(request: Request) -> Submitted:
    async with request.form(max_files=MAX_FILES, max_fields=300 + MAX_CHECKBOXES + MAX_ARGUMENTS) as form:
        fields = {name: value for name, value in form.items() if isinstance(value, str)}
        if SITES_KEY in fields:
            fields[SITES_KEY] = ", ".join(map(str, form.getlist(SITES_KEY)))
        if sum(map(len, fields.values())) > MAX_FORM_BYTES:
            raise TooLarge(_("The form is too large."))

        uploads = [file for file in form.getlist(SCRIPT_KEY) if isinstance(file, UploadFile)]
        files = {file.filename: await file.read() for file in uploads if file.filename}
        return Submitted(fields, files)


Form = Annotated[Submitted, Depends(read_form)]


@dataclass(kw_only=True, slots=True)
class Draft:
    """A run before its start, as the page shows it.

    Attributes:
        fields: The texts of the form's fields, by the dotted keys of their settings.
        text: The recipe as TOML; None if it is edited as a form.
        model: The SHA-256 of the initial model; empty if a site will create one.
        errors: Error messages by field; under "" those that belong to no field.
        estimate: What the run would cost, once the draft has been checked without errors.
        recipe: The recipe, once it has been validated.
    """

    fields: Mapping[str, str] = field(default_factory=dict[str, str])
    text: str | None = None
    model: str = ""
    errors: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    estimate: RunEstimate | None = None
    recipe: Recipe | None = None

    @property
    def by_text(self) -> bool:
        return self.text is not None


class Starting:
    """The two routes of the page. `html` renders a template with a status."""

    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def form(self, request: Request, source: str = "", text: bool = False) -> Response:
        """The page for a new recipe, or with the recipe and the initial model of the run `source`."""
        # With `text`, the recipe is edited as TOML instead of in the form's fields.
        values: dict[str, Any] = {"strategy": {"name": "auto"}}
        model = ""
        if source:
            run = self._console.run(source, rounds=0).run
            sites = sites_with_task(run.recipe, self._console.clients())
            values = values_to_repeat(run, profile_at_sites(run.recipe, sites).kind)
            if run.recipe.secure.on:  # sites refuse a second sum of the same updates over other clients
                values["seed"] = new_seed()
            initial_hashes = [version.sha256 for version in self._console.versions(source, n=0) if not version.deleted]
            if initial_hashes and keeps_first_model(
                self._console.lineage(source, 0), run.recipe, self._console.clients()
            ):
                model = initial_hashes[0]

        # The address can change settings, as in ?train.lr=0.01.
        settings = {field.key for section in recipe_form.sections() for field in section.fields}
        changes = {
            key: value for key, value in request.query_params.items() if key in settings or key.startswith(ARGUMENTS)
        }
        fields = recipe_form.entered_texts(values) | changes

        if not fields["task"]:
            tasks = list(self._count_online_by_task())
            if len(tasks) == 1:
                fields["task"] = tasks[0]

        values = recipe_form.values_of(fields)
        draft = Draft(fields=fields, model=model, text=recipe_form.as_toml(values) if text else None)
        return self._render(request, draft)

    def submit(self, request: Request, form: Form) -> Response:
        """Check, estimate or start the run; or switch between form and text."""
        source = request.query_params.get("source", "")
        account: Account = request.state.account
        draft, values = self._read_draft(form.fields)
        upload_errors = self._offer(draft, values, form.files, account) if values and form.files else {}
        action = form.fields.get("action", "check")  # the button that was pressed: check, start, text or fields
        if action == "task":  # another one was chosen, which may have other fields
            draft.fields = {key: text for key, text in draft.fields.items() if not key.startswith(ARGUMENTS)}
            return self._render(request, draft)

        presets = self._presets(draft)
        if preset := presets.get(form.fields.get("preset", "")):  # it replaces an earlier one, and keeps all else
            cleared = {key: "" for changes in presets.values() for key in changes}
            draft.fields = {**draft.fields, **cleared, **preset}
            return self._render(request, draft)

        # Any values can be shown as text, but only a valid recipe can be shown as fields.
        if action == "text" and values is not None:
            return self._render(
                request, Draft(fields=draft.fields, text=recipe_form.as_toml(values), model=draft.model)
            )
        if values is not None:
            self._check(draft, values, source)
        if upload_errors:
            draft.errors |= upload_errors
            draft.estimate = None
        if action == "fields" and draft.recipe is not None:
            assert values is not None
            return self._render(request, Draft(fields=recipe_form.entered_texts(values), model=draft.model))

        if draft.recipe is None or draft.errors:
            return self._render(request, draft, 422)
        if action != "start":
            return self._render(request, draft)

        try:
            run = self._console.start_run(
                draft.recipe, draft.model or None, by=account.name, owner=account.id, clone_of=source
            )
            return RedirectResponse(f"/runs/{quote(run, safe='')}", 303)
        except MurmurError as error:
            draft.errors = _error_by_field(error)
            draft.estimate = None
            return self._render(request, draft, error.status if error.status < 500 else 422)

    def _read_draft(self, fields: Mapping[str, str]) -> tuple[Draft, dict[str, Any] | None]:
        """Return the submitted form as a draft, and the recipe's values in it.

        The values are None if the recipe was entered as text that is not valid TOML. The draft then has the error.
        """
        model = fields.get("sha256", "").strip().lower() or fields.get("model", "")
        if "recipe" not in fields:
            return Draft(fields=fields, model=model), recipe_form.values_of(fields)

        text = fields["recipe"].replace("\r\n", "\n")
        draft = Draft(text=text, model=model)
        try:
            return draft, recipe_form.values_from_toml(text)
        except (ValueError, RecursionError) as error:
            draft.errors = {"": [_("Invalid TOML: {why}.", why=error)]}
            return draft, None

    def _offer(
        self, draft: Draft, values: dict[str, Any], files: Mapping[str, bytes], account: Account
    ) -> dict[str, list[str]]:
        """Store uploaded files as an offer, and let the draft and its values name that. Return any errors by field."""
        task = values.get("task")
        if not isinstance(task, str) or task not in self._open_tasks():
            return {SCRIPT_KEY: [_("Choose a task whose sites accept offered code, and then the files again.")]}
        try:
            sha256 = self._console.offer_code(offer_of_upload(task, files), by=account.name)
        except MurmurError as error:
            return {SCRIPT_KEY: [error.detail]}

        values["task_sha256"] = sha256
        draft.fields = {**draft.fields, "task_sha256": sha256}
        if draft.by_text:
            draft.text = recipe_form.as_toml(values)
        return {}

    def _check(self, draft: Draft, values: dict[str, Any], source: str) -> None:
        """Validate a recipe's values and the draft's initial model, and store the recipe and any errors in the draft.

        Without errors, the draft also gets the run's estimate.
        """
        draft.recipe, mistakes = recipe_form.validate_recipe(values)
        draft.errors = recipe_form.by_field(mistakes)
        if draft.model and not DIGEST.fullmatch(draft.model):
            message = _("Choose an initial model, or enter the SHA-256 of an uploaded one.")
            draft.errors.setdefault("model", []).append(message)
        # A study can be the task only with a custom algorithm. Its built-in analyses start from its own page.
        if draft.recipe and draft.recipe.task in self._study_names() and not draft.recipe.strategy.custom:
            draft.errors["task"] = [_("{task} is a study. Ask a question on its page.", task=draft.recipe.task)]
        if draft.recipe and self._has_only_open_sites(draft.recipe) and not self._offered(draft):
            draft.errors[SCRIPT_KEY] = [_("The sites of this task have no code of their own. Upload a script.")]
        if draft.recipe is None or draft.errors:
            return

        try:
            draft.estimate = self._console.estimate(draft.recipe, draft.model or None, source)
        except NotFound:
            message = _("No model with this SHA-256 is stored here ({hash}…).", hash=draft.model[:12])
            draft.errors = {"model": [message]}
        except MurmurError as error:
            draft.errors = _error_by_field(error)

    def _render(self, request: Request, draft: Draft, status: int = 200) -> Response:
        """Render the page with a draft, and with the initial models, tasks and sites to choose from."""
        models = self._initial_models()
        is_model_listed = draft.model in {version.sha256 for version in models}

        # Sites are chosen with checkboxes, unless there are too many or the draft names one that would have no box.
        clients = [client for client in self._console.clients() if client.state == "active"]
        chosen = draft.fields.get(SITES_KEY, "").replace(",", " ").split()
        use_checkboxes = len(clients) <= MAX_CHECKBOXES and set(chosen) <= {client.id for client in clients}

        offer = self._offered(draft)
        task = draft.fields.get("task", "")
        sections = sections_for(task, offer, clients, draft.fields, draft.errors)
        return self._html(
            request,
            "start.html",
            status,
            draft=draft,
            sections=sections,
            presets=self._presets(draft),
            models=models,
            # The text of the field for a SHA-256 that is not in the list.
            other="" if is_model_listed else draft.model,
            tasks=self._count_online_by_task(),
            scripts=[task for task in self._count_online_by_task() if is_script_at(task, clients)],
            open_tasks=self._open_tasks(),
            offer=offer,
            how_to_open=how_to_open(task, ["NAME"]),
            chosen=chosen,
            boxes=clients if use_checkboxes else [],
            source=request.query_params.get("source", ""),
            placeholders=self._placeholders(draft),
            open=[section.key for section in sections if _is_open(section, draft)],
        )

    def _presets(self, draft: Draft) -> Mapping[str, Mapping[str, str]]:
        return presets_for(runs_script(draft.fields.get("task", ""), self._offered(draft), self._console.clients()))

    def _placeholders(self, draft: Draft) -> dict[str, str]:
        """Return what the run would have in each empty field. For an invalid draft, only its task counts."""
        names = {"name": "draft", "task": draft.fields.get("task") or "draft"}
        for values in (names | recipe_form.values_of(draft.fields), names):
            with suppress(MurmurError):
                resolved = self._console.preview(parse_recipe(values), draft.model or None)
                texts = recipe_form.effective_texts(*resolved) | dict.fromkeys(names, "")
                if resolved.provenance.has_open_rounds:
                    texts |= dict.fromkeys(("rounds", "train.total_epochs"), _("the script's own"))
                return texts
        return recipe_form.field_texts({})

    def _count_online_by_task(self) -> dict[str, int]:
        """Return the tasks that sites offer, without studies, each with the number of its clients that are online."""
        clients = [client for client in self._console.clients() if client.state == "active"]
        offered = {task for client in clients for task in client.info.get("tasks", ())}

        available = [client for client in clients if client.online and not client.suspended_by]
        online_counts: dict[str, int] = {}
        for task in sorted(offered - self._study_names()):
            online_counts[task] = sum(task in client.info.get("tasks", ()) for client in available)
        return online_counts

    def _open_tasks(self) -> set[str]:
        """Return the tasks for which any site accepts offered code."""
        codes = (client.info.get("code", {}) for client in self._console.clients() if client.state == "active")
        return {task for code_by_task in codes for task, code in code_by_task.items() if code == OPEN}

    def _has_only_open_sites(self, recipe: Recipe) -> bool:
        return codes_at_sites(recipe.task, sites_with_task(recipe, self._console.clients())) == {OPEN}

    def _offered(self, draft: Draft) -> Offer | None:
        sha256 = draft.recipe.task_sha256 if draft.recipe else draft.fields.get("task_sha256", "")
        return self._console.offered_code(sha256) if DIGEST.fullmatch(sha256) else None

    def _study_names(self) -> set[str]:
        return {study for client in self._console.clients() for study in client.info.get("studies", ())}

    def _initial_models(self) -> list[VersionView]:
        """Return the versions that a run can start from: promoted ones, and each recent run's newest and first.

        Each file is listed once, and deleted files are left out.
        """
        newest_by_run: dict[str, VersionView] = {}
        initial_by_run: dict[str, VersionView] = {}
        for version in self._console.first_and_newest(MAX_MODELS):  # newest first
            if version.run not in newest_by_run:
                newest_by_run[version.run] = version
            if version.n == 0:
                initial_by_run[version.run] = version

        by_hash: dict[str, VersionView] = {}
        for alias in self._console.aliases():
            by_hash.setdefault(alias.sha256, self._console.versions(alias.version.run, n=alias.version.n, most=1)[0])
        promoted = {*by_hash}
        for run, newest in newest_by_run.items():
            for version in (newest, initial_by_run.get(run, newest)):
                if not version.deleted and version.sha256 not in promoted:
                    by_hash[version.sha256] = version
        return list(by_hash.values())[:MAX_MODELS]


def _error_by_field(error: MurmurError) -> dict[str, list[str]]:
    """Return an error's message by the field of the setting that it is about."""
    key = str(error.facts.get("key", ""))
    path = (key,) if key else ()
    return recipe_form.by_field([Mistake(path, error.detail)])


def _is_open(section: recipe_form.FormSection, draft: Draft) -> bool:
    """Return whether a section is initially open, as common ones and those with changes or errors are."""
    has_changes = any(draft.fields.get(field.key, "") not in (field.default, "") for field in section.fields)
    has_errors = any(field.key in draft.errors for field in section.fields)
    return section.key in recipe_form.OPEN_SECTIONS or has_changes or has_errors
