"""Renders pages and fragments, and creates cacheable addresses for static files."""

import hashlib
import re
import threading
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined, Template
from markupsafe import Markup, escape
from starlette.responses import Response
from starlette.staticfiles import StaticFiles
from starlette.types import Scope

from murmur import __version__
from murmur.protocol.run_length import remaining_s
from murmur.protocol.studies import SiteStatus

from ..console import Console
from ..run import attention, summary
from ..run.fairness import fairness
from ..run.late_sites import late_lines
from ..run.loaded_code import describe_loaded
from ..run.outlook import outlook
from ..run.participation import participation_table
from ..run.settings import RunSettings
from ..run.site_warnings import site_warnings
from ..run.timeline import timeline
from ..run.training_data import data_line, describe_data
from ..text import labels
from ..text.audit import action_label
from ..text.events import describe_event, is_step
from ..text.language import ENGLISH, LANGUAGES, _, current_language, many, translate_markup, use_language
from ..text.reasons import translate_reason
from ..text.refusals import client_reason_text
from ..text.waits import brief_wait_lines, wait_lines, wait_text
from ..voices import voices
from . import run_table, study_results
from .content import PAGE_ROWS, PAGES
from .study_questions import family_choices

HERE = Path(__file__).parents[1]
STATIC = HERE / "static"
# The start of an attribute with an address on this host. User text never matches, because its quotes are escaped.
_ADDRESS = re.compile(r"""(\s(?:(?:href|src|action|formaction|data-live)="|content="0;url=))(?=/(?!/))""")


@cache
def asset(name: str) -> str:
    """Return an address for a static file that changes with its content, so that browsers can cache it permanently."""
    return f"/static/{name}?v={_digest(name)}"


@cache
def _digest(name: str) -> str:
    return hashlib.sha256((STATIC / name).read_bytes()).hexdigest()[:16]


class Static(StaticFiles):
    """Static files: cached for a year with an address from `asset`, revalidated with any other."""

    async def get_response(self, path: str, scope: Scope) -> Response:
        response = await super().get_response(path, scope)
        query = scope.get("query_string", b"").decode("latin-1")
        has_current_digest = response.status_code == 200 and query == f"v={_digest(path)}"
        response.headers["cache-control"] = "public, max-age=31536000, immutable" if has_current_digest else "no-cache"
        return response


def coded(text: str) -> Markup:
    """Format text between backticks as code."""
    parts = text.split("`")  # every second part was between backticks
    return Markup("").join(
        Markup("<code>{}</code>").format(part) if i % 2 else escape(part) for i, part in enumerate(parts)
    )


def _booleans_as_yes_no(text: str) -> str:
    """Replace "true" and "false" before a colon by Yes and No, which the form shows as the choices of a setting."""
    return re.sub(r"\b(true|false)(?=[:：])", lambda match: _("Yes") if match[0] == "true" else _("No"), text)


def static_app() -> Static:
    """Return the application that serves the static files. Mount it at /static."""
    return Static(directory=STATIC)


class _Templates(Environment):
    """A Jinja environment that compiles each template only once.

    Without the lock, every thread that asks for a template while it is compiled would compile it too, as after a
    restart.
    """

    _loading = threading.RLock()

    def get_template(self, *args: Any, **kwargs: Any) -> Template:
        with self._loading:
            return super().get_template(*args, **kwargs)


def environment() -> Environment:
    """Return a Jinja environment with the functions and filters that the templates use.

    It escapes values automatically, and raises for undefined names.
    """
    env = _Templates(
        loader=FileSystemLoader(HERE / "templates"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )

    template_globals: dict[str, Any] = env.globals  # Jinja's type annotation only lists its own entries
    filters: dict[str, Any] = env.filters
    template_globals.update(_=translate_markup, many=many, current_language=current_language, languages=LANGUAGES)
    template_globals.update(
        version=__version__,
        asset=asset,
        labels=labels,
        summary=summary,
        page_rows=PAGE_ROWS,
        voices=voices,
        describe_event=describe_event,
        is_step=is_step,
        attention=attention,
        site_warnings=site_warnings,
        late_lines=late_lines,
        data_line=data_line,
        describe_data=describe_data,
        describe_loaded=describe_loaded,
        outlook=outlook,
        client_reason_text=client_reason_text,
        wait_lines=wait_lines,
        brief_wait_lines=brief_wait_lines,
        wait_text=wait_text,
        table=run_table,
        question=study_results.question,
        family_choices=family_choices,
        why_not=partial(SiteStatus.why, words=_),
        run_settings=RunSettings.of,
        remaining_s=remaining_s,
        timeline=timeline,
        participation_table=participation_table,
        fairness=fairness,
    )

    filters.update(
        ago=labels.ago,
        change=labels.change,
        clock=labels.clock,
        date=labels.date,
        number=labels.number,
        size=labels.size,
        span=labels.span,
        duration=labels.format_duration,
        many=many,
        translate=_,
        translate_reason=translate_reason,
        action_label=action_label,
        metric=labels.metric,
        coded=coded,
        yes_no=_booleans_as_yes_no,
    )
    return env


class Renderer:
    """The renderer of whole pages, and of fragments for the live stream.

    Templates write addresses as if Murmur were at the root of its host; this adds `prefix`, the public URL's path.
    """

    def __init__(self, console: Console, prefix: str = "") -> None:
        self._console = console
        self._prefix = prefix
        self._env = environment()

    def page(self, template: str, **values: Any) -> str:
        """Render a template with these values."""
        return self._prefixed(self._env.get_template(template).render(**values))

    def fragments(self, page: str, subject: str, names: Sequence[str], language: str = ENGLISH) -> dict[str, str]:
        """Render the named fragments of a page in a language, all from one reading of the console.

        A page's subject is a run's id, a study's name, a query string, or nothing.
        """
        macros = self._env.get_template(PAGES[page].macros).module
        with use_language(language):
            board = PAGES[page].read(self._console, subject)
            html_by_name: dict[str, str] = {}
            for name in names:
                macro = getattr(macros, name)
                html_by_name[name] = self._prefixed(str(Markup(macro(board))))
            return html_by_name

    def _prefixed(self, html: str) -> str:
        return _ADDRESS.sub(rf"\g<1>{self._prefix}", html) if self._prefix else html
