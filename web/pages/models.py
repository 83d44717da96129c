"""The model registry's pages: versions with their lineage, models with their aliases, and forms to change these."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Any
from urllib.parse import quote

from fastapi import Form
from pydantic import TypeAdapter, ValidationError
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.errors import BadRequest, NotFound
from murmur.protocol.evaluation.question import Request as Wanted
from murmur.protocol.mistakes import in_one_line
from murmur.protocol.views.registry import ALIAS_RULE, Alias, AliasView, LineageView, Retention, VersionRef
from murmur.protocol.views.run_lists import RunQuery

from ..console import Console
from ..paper.evaluation import current, evaluation_section, versions_table
from ..paper.report import section_html
from ..run import summary
from ..run.model_card import FIGURES
from ..text.language import _
from . import recipe_form
from .start_run import Fields

ALIAS: TypeAdapter[str] = TypeAdapter(Alias)
ALIAS_SENTENCE = f"{ALIAS_RULE[0].upper()}{ALIAS_RULE[1:]}."
USUAL = ("production", "staging")
MOST_MOVES = 100
ANCESTORS = 8
MOST_N = (1 << 31) - 1  # the range of SQL integers
Named = Annotated[str, Form(max_length=64)]
Seen = Annotated[int, Form(ge=1, le=MOST_N)]  # the newest change when the page was rendered


def routes(console: Console, html: Callable[..., Response]) -> Iterator[tuple[str, Callable[..., Any], str]]:
    """Each page's address, endpoint and method; POST requests require an admin.

    html: renders a template for a request.
    """
    pages = Registry(console, html)
    yield "/runs/{id}/versions/{n:int}", pages.version, "GET"
    yield "/runs/{id}/versions/{n:int}/card.md", pages.card, "GET"
    yield "/runs/{id}/versions/{n:int}/promote", pages.promote, "POST"
    yield "/runs/{id}/versions/{n:int}/delete", pages.delete, "POST"
    yield "/models/retention", pages.retention, "GET"
    yield "/models/retention", pages.set_retention, "POST"
    yield "/models/retention/remove", pages.remove_retention, "POST"
    yield "/models/named/{name}", pages.model, "GET"
    yield "/models/difference", pages.difference, "GET"
    yield "/models/named/{name}/rollback", pages.rollback, "POST"
    yield "/models/named/{name}/remove", pages.remove, "POST"


class Registry:
    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def version(self, request: Request, id: str, n: int) -> Response:
        """One version with its ancestors, newest first."""
        lineage = self._console.lineage(id, _number(id, n))
        older = self._console.versions(id, n=n - 1, most=ANCESTORS) if n else []
        aliases = self._console.aliases(lineage.run.name)
        evaluations = self._console.evaluations(lineage.version.sha256)
        values: dict[str, Any] = {
            "evaluations": evaluations[:ANCESTORS],
            "evaluated": [section_html(evaluation_section(one)) for one in current(evaluations)],
            "v": lineage.version,
            "lineage": lineage,
            "ancestors": older,
            "more": older[-1].n if older else 0,
            "card": self._console.card(id, n).partition("\n---\n\n")[2].partition(FIGURES)[0],  # only the text
            "names": sorted({*USUAL, *(a.alias for a in aliases)}),
            "others": [a for a in aliases if (a.version.run, a.version.n) != (id, n)],
        }
        return self._html(request, "version.html", **values)

    def card(self, id: str, n: int) -> Response:
        """The version's model card, in Markdown."""
        headers = {"content-disposition": "attachment"}
        card = self._console.card(id, _number(id, n))
        return Response(card, media_type="text/markdown; charset=utf-8", headers=headers)

    def evaluate(
        self, request: Request, id: str, n: int, against: Annotated[str, Form(max_length=64)] = ""
    ) -> Response:
        model = self._console.lineage(id, _number(id, n))
        other = against and self._lineage(against).version.sha256
        wanted = Wanted(model=model.version.sha256, name=f"{id}@{n}", against=other, against_name=against)
        run = self._console.evaluate(wanted, by=request.state.account.name, owner=request.state.account.id)
        return RedirectResponse(f"/runs/{run}", 303)

    def evaluation(self, request: Request, id: str) -> Response:
        """The results of a finished evaluation."""
        section = evaluation_section(evaluation := self._console.evaluation(id))
        values: dict[str, Any] = {
            "e": evaluation,
            "title": section.title,
            "shown": section_html(section),
            "v": None,
        }
        with suppress(BadRequest, NotFound):  # a file
            values["v"] = self._lineage(evaluation.name).version
        return self._html(request, "evaluation.html", **values)

    def promote(self, request: Request, id: str, n: int, alias: Named) -> Response:
        try:
            name = ALIAS.validate_python(alias)
        except ValidationError:
            raise BadRequest(_(ALIAS_SENTENCE)) from None
        self._console.promote(id, _number(id, n), name, request.state.account.name)
        return _to_model(self._console.run(id, rounds=0).run.name)

    def delete(self, request: Request, id: str, n: int) -> Response:
        self._console.delete_version(id, _number(id, n), request.state.account.name)
        return RedirectResponse(f"/runs/{quote(id, safe='')}/versions/{n}", 303)

    def retention(self, request: Request) -> Response:
        return self._rules(request, Retention())

    def set_retention(self, request: Request, given: Fields) -> Response:
        """Show what a rule would delete; once that is confirmed, set it."""
        try:
            rule = Retention.model_validate({key: given.get(key, "").strip() or None for key in Retention.model_fields})
        except ValidationError as error:
            raise BadRequest(in_one_line(error.errors())) from None
        if "confirmed" not in given:
            return self._rules(request, rule, self._console.retention_due(rule))
        self._console.set_retention(rule, request.state.account.name)
        return RedirectResponse("/models/retention", 303)

    def remove_retention(self, request: Request, model: Named = "") -> Response:
        self._console.remove_retention(model or None, request.state.account.name)
        return RedirectResponse("/models/retention", 303)

    def _rules(self, request: Request, draft: Retention, due: tuple[int, int] | None = None) -> Response:
        rules = self._console.retention()
        models = self._console.models()[0]
        return self._html(request, "retention.html", rules=rules, models=models, draft=draft, due=due)

    def model(self, request: Request, name: str) -> Response:
        """A model's aliases with their history, and the runs that create its versions."""
        moves = self._console.alias_history(name)
        runs = self._console.run_page(RunQuery(name=name))
        by_site = versions_table(self._console.model_evaluations(name))
        values: dict[str, Any] = {
            "by_site": by_site and section_html(by_site),
            "name": name,
            "aliases": self._console.aliases(name),
            "moves": moves,
            "undo": _undo(moves),
            "most": MOST_MOVES,
            "runs": runs,
            "best": self._console.best_version(runs.runs[0]) if runs.runs else None,
        }
        return self._html(request, "model.html", **values)

    def difference(self, request: Request, old: str, new: str) -> Response:
        """What differs between two versions, each given as RUN@N."""
        before = self._lineage(old)
        after = self._lineage(new)
        filled = [recipe_form.filled(of.run.recipe.model_dump(mode="json")) for of in (before, after)]
        names = summary.main_metrics((*before.version.metrics, *after.version.metrics), most=None)
        was = set(before.version.who)
        now = set(after.version.who)
        values: dict[str, Any] = {
            "old": before,
            "new": after,
            "metrics": [(name, before.version.metrics.get(name), after.version.metrics.get(name)) for name in names],
            "settings": [(key, value, filled[1][key]) for key, value in filled[0].items() if value != filled[1][key]],
            "joined": sorted(now - was),
            "left": sorted(was - now),
        }
        return self._html(request, "difference.html", **values)

    def _lineage(self, name: str) -> LineageView:
        run, _at, n = name.rpartition("@")
        if not (n.isascii() and n.isdecimal()) or len(n) > 10:
            raise BadRequest(_("Name a version as RUN@N, such as {example}.", example="heart-1a2b3c4d@17"))
        return self._console.lineage(run, _number(run, int(n)))

    def rollback(self, request: Request, name: str, alias: Named, seen: Seen) -> Response:
        self._console.rollback(name, alias, request.state.account.name, seen)
        return _to_model(name)

    def remove(self, request: Request, name: str, alias: Named, seen: Seen) -> Response:
        self._console.remove_alias(name, alias, request.state.account.name, seen)
        return _to_model(name)


def _undo(moves: Sequence[AliasView]) -> dict[str, VersionRef]:
    """Where the last rollback or removal of each alias can be undone: its version before that. moves: newest first."""
    found: dict[str, VersionRef] = {}
    newest: dict[str, AliasView] = {}
    for move in moves:
        last = newest.setdefault(move.alias, move)
        if last.action == "removed" or (last.action == "rolled_back" and move is not last):
            found.setdefault(move.alias, move.version)
    return found


def _number(id: str, n: int) -> int:
    if n > MOST_N:
        raise NotFound(_("Run {run} has no version {n}.", run=id, n=n))
    return n


def _to_model(name: str) -> Response:
    return RedirectResponse(f"/models/named/{quote(name, safe='')}", 303)
