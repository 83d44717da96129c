"""The model registry's pages: versions with their lineage, models with their aliases, and forms to change these."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any
from urllib.parse import quote

from fastapi import Form
from pydantic import TypeAdapter, ValidationError
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadRequest, NotFound
from murmur.protocol.evaluation.question import Request as EvaluationRequest
from murmur.protocol.mistakes import in_one_line
from murmur.protocol.offers import Offer
from murmur.protocol.views import RunView
from murmur.protocol.views.registry import ALIAS_RULE, Alias, AliasView, LineageView, Retention
from murmur.protocol.views.roles import Right
from murmur.protocol.views.run_lists import RunQuery

from ..console import Console
from ..paper.evaluation import evaluation_section, notes_on_sites, select_current_evaluations, versions_table
from ..paper.report import section_html
from ..rights import is_allowed
from ..run import summary
from ..run.model_card import FIGURES
from ..run.site_warnings import omitted_warnings
from ..text.language import _
from .differences import differences_between
from .downloads import download_code, download_version, has_folder
from .run_labels import labels_within_models, run_labels
from .start_run import Fields

ALIAS: TypeAdapter[str] = TypeAdapter(Alias)
ALIAS_SENTENCE = f"{ALIAS_RULE[0].upper()}{ALIAS_RULE[1:]}."
USUAL_ALIASES = ("production", "staging")
MOVES_SHOWN = 100  # changes in the history of a model's aliases
HISTORY_SHOWN = 8  # ancestors and evaluations on a version's page
MAX_VERSION = (1 << 31) - 1  # the range of SQL integers
NameField = Annotated[str, Form(max_length=64)]
SeenChange = Annotated[int, Form(ge=1, le=MAX_VERSION)]  # the newest change of an alias when the page was rendered


def routes(console: Console, html: Callable[..., Response]) -> Iterator[tuple[str, Callable[..., Any], str]]:
    """Yield each route's path, endpoint and method. POST requests require an admin.

    Args:
        console: The coordinator's service.
        html: Renders a template for a request.
    """
    pages = Registry(console, html)
    yield "/runs/{id}/versions/{n:int}", pages.version, "GET"
    yield "/runs/{id}/versions/{n:int}/card.md", pages.card, "GET"
    yield "/runs/{id}/versions/{n:int}/model", pages.download, "GET"
    yield "/runs/{id}/versions/{n:int}/promote", pages.promote, "POST"
    yield "/code/{sha256}", pages.code, "GET"
    yield "/code/{sha256}/download", pages.download_code, "GET"
    yield "/models/retention", pages.retention, "GET"
    yield "/models/retention", pages.set_retention, "POST"
    yield "/models/retention/remove", pages.remove_retention, "POST"
    yield "/models/named/{name}", pages.model, "GET"
    yield "/models/difference", pages.difference, "GET"
    yield "/models/named/{name}/rollback", pages.rollback, "POST"
    yield "/models/named/{name}/remove", pages.remove, "POST"
    yield "/models/named/{name}/undo", pages.undo, "POST"


class Registry:
    """The routes of the model registry. `html` renders a template for a request."""

    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def version(self, request: Request, id: str, n: int) -> Response:
        """One version with its ancestors, newest first."""
        lineage = self._console.lineage(id, _check_version_number(id, n))
        if not lineage.run.recipe.run_kind.rules.produces_model:  # its versions are the steps of a computation
            return RedirectResponse(f"/runs/{quote(id, safe='')}", 303)

        # The ancestors are the run's earlier versions: `n=` selects those up to that number.
        ancestors = self._console.versions(id, n=n - 1, most=HISTORY_SHOWN) if n else []
        aliases = self._console.aliases(lineage.run.name)
        evaluations = self._console.version_evaluations(lineage)
        evaluation_html = [
            section_html(evaluation_section(evaluation)) for evaluation in select_current_evaluations(evaluations)
        ]

        # The page shows only the card's text, without the YAML header before it and the images after it.
        card_body = self._console.card(id, n).partition("\n---\n\n")[2]
        card_text = card_body.partition(FIGURES)[0]

        may_delete = is_allowed(self._console, request.state.account, Right.DELETE, id=id)
        values: dict[str, Any] = {
            "evaluations": evaluations[:HISTORY_SHOWN],
            "evaluated": evaluation_html,
            "v": lineage.version,
            "lineage": lineage,
            "ancestors": ancestors,
            "more": ancestors[-1].n if ancestors else 0,  # the number of ancestors that are not shown
            "card": card_text,
            "other_results": self._other_results(lineage.run),
            "has_folder": has_folder(self._console, lineage.version),
            "may_delete": may_delete and not self._console.why_version_stays(id, n),
            "has_origin": bool(lineage.origin and self._console.runs_by_ids([lineage.origin.run])),
            "names": sorted({*USUAL_ALIASES, *(alias.alias for alias in aliases)}),
            # The model's aliases that point to another version.
            "others": [alias for alias in aliases if (alias.version.run, alias.version.n) != (id, n)],
        }
        return self._html(request, "version.html", **values)

    def download(self, id: str, n: int) -> Response:
        return download_version(self._console, self._console.lineage(id, _check_version_number(id, n)).version)

    def card(self, id: str, n: int) -> Response:
        """The version's model card, in Markdown."""
        headers = {"content-disposition": "attachment"}
        card = self._console.card(id, _check_version_number(id, n))
        return Response(card, media_type="text/markdown; charset=utf-8", headers=headers)

    def evaluate(
        self, request: Request, id: str, n: int, against: Annotated[str, Form(max_length=64)] = ""
    ) -> Response:
        lineage = self._console.lineage(id, _check_version_number(id, n))
        against_sha256 = self._find_version(against).version.sha256 if against else ""
        question = EvaluationRequest(
            model=lineage.version.sha256, name=f"{id}@{n}", against=against_sha256, against_name=against
        )
        run = self._console.evaluate(question, by=request.state.account.name, owner=request.state.account.id)
        return RedirectResponse(f"/runs/{run}", 303)

    def evaluation(self, request: Request, id: str) -> Response:
        """The results of a finished evaluation."""
        evaluation = self._console.evaluation(id)
        section = evaluation_section(evaluation)
        run = self._console.run(id, rounds=0).run
        section = replace(section, warnings=[*omitted_warnings(run), *section.warnings])
        section = replace(section, notes=[*section.notes, *notes_on_sites(evaluation)])
        values: dict[str, Any] = {
            "e": evaluation,
            "title": section.title,
            "results_html": section_html(section),
            "v": None,
        }
        with suppress(BadRequest, NotFound):  # the evaluated model was a file, not a version of a run
            values["v"] = self._find_version(evaluation.name).version
        return self._html(request, "evaluation.html", **values)

    def promote(self, request: Request, id: str, n: int, alias: NameField) -> Response:
        try:
            name = ALIAS.validate_python(alias)
        except ValidationError:
            raise BadRequest(_(ALIAS_SENTENCE)) from None

        self._console.promote(id, _check_version_number(id, n), name, request.state.account.name)
        return _redirect_to_model(self._console.run(id, rounds=0).run.name)

    def delete(self, request: Request, id: str, n: int) -> Response:
        self._console.delete_version(id, _check_version_number(id, n), request.state.account.name)
        return RedirectResponse(f"/runs/{quote(id, safe='')}/versions/{n}", 303)

    def retention(self, request: Request) -> Response:
        return self._render_retention(request, Retention())

    def set_retention(self, request: Request, given: Fields) -> Response:
        """Show what a rule would delete; once that is confirmed, set it."""
        rule_fields = {key: given.get(key, "").strip() or None for key in Retention.model_fields}
        try:
            rule = Retention.model_validate(rule_fields)
        except ValidationError as error:
            raise BadRequest(in_one_line(error.errors())) from None

        try:
            if "confirmed" not in given:
                return self._render_retention(request, rule, self._console.retention_due(rule))
            self._console.set_retention(rule, request.state.account.name)
        except NotFound as error:
            return self._render_retention(request, rule, problem=error.detail)
        return RedirectResponse("/models/retention", 303)

    def remove_retention(self, request: Request, model: NameField = "") -> Response:
        self._console.remove_retention(model or None, request.state.account.name)
        return RedirectResponse("/models/retention", 303)

    def _render_retention(
        self, request: Request, draft: Retention, due: tuple[int, int] | None = None, problem: str = ""
    ) -> Response:
        """Render the retention rules, with `draft` in the form.

        `due` has the number and the bytes of the files that the draft would delete now. `problem` says why its model is
        wrong.
        """
        rules = self._console.retention()
        models, _count = self._console.models()
        values = {"rules": rules, "models": models, "draft": draft, "due": due, "problem": problem}
        return self._html(request, "retention.html", 422 if problem else 200, **values)

    def model(self, request: Request, name: str) -> Response:
        """A model's aliases with their history, and the runs that create its versions."""
        # A model consists of the runs with this name. A move is a change of one of its aliases.
        moves = self._console.alias_history(name)
        existing_runs = {run.id for run in self._console.runs_by_ids([*{move.version.run for move in moves}])}
        runs = self._console.run_page(RunQuery(name=name))
        if runs.runs and not any(run.recipe.run_kind.rules.produces_model for run in runs.runs):
            return RedirectResponse(f"/runs/{quote(runs.runs[0].id, safe='')}", 303)

        by_site = versions_table(self._console.model_evaluations(name))
        # The best version of all the model's runs, by the metric of the newest run, which is the first.
        best = self._console.best_version(runs.runs[0]) if runs.runs else None

        values: dict[str, Any] = {
            "by_site": by_site and section_html(by_site),
            "name": name,
            "aliases": self._console.aliases(name),
            "moves": moves,
            "existing_runs": existing_runs,
            "undo": [move for move in _moves_to_restore(moves) if move.version.run in existing_runs],
            "most": MOVES_SHOWN,
            "runs": runs,
            "run_labels": labels_within_models(runs.runs),
            "best": best if best and best.n else None,  # not an untrained one
        }
        return self._html(request, "model.html", **values)

    def code(self, request: Request, sha256: str) -> Response:
        """The files of offered or uploaded code."""
        return self._html(request, "code.html", offer=self._find_offer(sha256))

    def download_code(self, sha256: str, run: str = "") -> Response:
        return download_code(self._find_offer(sha256), self._console.run(run, rounds=1).run if run else None)

    def _find_offer(self, sha256: str) -> Offer:
        offer = self._console.offered_code(sha256) if DIGEST.fullmatch(sha256) else None
        if offer is None:
            raise NotFound(_("No run has offered this code."))
        return offer

    def difference(self, request: Request, old: str, new: str) -> Response:
        """What differs between two versions, each given as RUN@N."""
        before = self._find_version(old)
        after = self._find_version(new)

        differences = differences_between([before.run, after.run], [before.code_sha256, after.code_sha256])
        metrics = summary.main_metrics((*before.version.metrics, *after.version.metrics), most=None)
        old_clients = set(before.version.who)
        new_clients = set(after.version.who)

        values: dict[str, Any] = {
            "old": before,
            "new": after,
            "metrics": [(name, before.version.metrics.get(name), after.version.metrics.get(name)) for name in metrics],
            "settings": [(key, *texts) for key, texts in differences.items()],
            "joined": sorted(new_clients - old_clients),
            "left": sorted(old_clients - new_clients),
        }
        return self._html(request, "difference.html", **values)

    def _find_version(self, name: str) -> LineageView:
        """Return the lineage of the version that is named as RUN@N. Raises BadRequest or NotFound."""
        run, _at, n = name.rpartition("@")
        if not (n.isascii() and n.isdecimal()) or len(n) > 10:
            raise BadRequest(_("Name a version as RUN@N, such as {example}.", example="heart-1a2b3c4d@17"))

        return self._console.lineage(run, _check_version_number(run, int(n)))

    def rollback(self, request: Request, name: str, alias: NameField, seen: SeenChange) -> Response:
        self._console.rollback(name, alias, request.state.account.name, seen)
        return _redirect_to_model(name)

    def remove(self, request: Request, name: str, alias: NameField, seen: SeenChange) -> Response:
        self._console.remove_alias(name, alias, request.state.account.name, seen)
        return _redirect_to_model(name)

    def undo(self, request: Request, name: str, alias: NameField, seen: SeenChange) -> Response:
        self._console.undo_alias_change(name, alias, request.state.account.name, seen)
        return _redirect_to_model(name)

    def _other_results(self, run: RunView) -> dict[str, str]:
        """Return the models of the task's other finished runs, each as RUN@N with its label."""
        finished = self._console.run_page(RunQuery(task=run.recipe.task, state="finished")).runs
        others = [
            other
            for other in finished
            if other.id != run.id and other.version and other.recipe.run_kind.rules.produces_model
        ]
        label_of = run_labels([run, *others])
        results = (self._console.versions(other.id, n=other.result_version, most=1)[0] for other in others)
        return {f"{result.run}@{result.n}": label_of[result.run] for result in results if not result.deleted}


def _moves_to_restore(moves: Sequence[AliasView]) -> list[AliasView]:
    """Return, for each alias whose last change was a removal or a rollback, the change before it.

    `moves` has the changes of a model's aliases, newest first.
    """
    newest = {move.alias: move for move in reversed(moves)}
    return [move for move in moves if newest[move.alias].action != "promoted" and move.n == newest[move.alias].n - 1]


def _check_version_number(id: str, n: int) -> int:
    """Return `n`, or raise NotFound if it is too large to be a version's number in the database."""
    if n > MAX_VERSION:
        raise NotFound(_("Run {run} has no version {n}.", run=id, n=n))
    return n


def _redirect_to_model(name: str) -> Response:
    return RedirectResponse(f"/models/named/{quote(name, safe='')}", 303)
