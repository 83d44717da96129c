"""The audit log's page: entries, a filter, a download, and a check."""

from collections.abc import Callable, Iterator
from typing import Annotated, Any
from urllib.parse import urlencode

from fastapi import Query
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from murmur.protocol.views.roles import Right

from ..console import Console
from ..text.audit import stored_action_name

PAGE_ROWS = 50
MAX_PAGE = 1 << 40
FilterText = Annotated[str, Query(max_length=64)]


class AuditPage:
    """The routes of the audit log. `live_page` renders a template with live updates."""

    def __init__(self, console: Console, live_page: Callable[..., Response]) -> None:
        self._console = console
        self._live_page = live_page

    def routes(self) -> Iterator[tuple[str, Callable[..., Any], Right, str]]:
        """Yield each route's path, endpoint, required right and method."""
        yield "/audit", self.page, Right.READ, "GET"
        yield "/audit.jsonl", self.export, Right.READ, "GET"

    def page(
        self,
        request: Request,
        by: FilterText = "",
        what: FilterText = "",
        page: Annotated[int, Query(ge=1, le=MAX_PAGE)] = 1,
        check: bool = False,
    ) -> Response:
        """The newest matching entries; with `check`, also the result of checking the whole log."""
        # `by` filters by the acting account, and `what` by a part of the action or of its subject.
        filters = {"by": by.strip(), "what": what.strip()}
        # People search for translated actions, but the log stores English ones.
        action = stored_action_name(filters["what"])
        rows, total = self._console.audit(by=filters["by"], what=action, skip=(page - 1) * PAGE_ROWS, limit=PAGE_ROWS)

        # "audit" is the page's key for live updates.
        return self._live_page(
            request,
            "audit",
            "audit.html",
            rows=rows,
            total=total,
            page=page,
            size=PAGE_ROWS,
            asked=filters,
            query=urlencode({name: text for name, text in filters.items() if text}),
            report=self._console.check_audit() if check else None,
        )

    def export(self, by: FilterText = "", what: FilterText = "") -> Response:
        """Matching entries as JSON Lines; without a filter, the format of `murmur audit verify-log`."""
        entries = self._console.audit_entries(by=by.strip(), what=stored_action_name(what.strip()))
        headers = {"content-disposition": "attachment"}
        lines = (entry.model_dump_json() + "\n" for entry in entries)
        return StreamingResponse(lines, media_type="application/x-ndjson", headers=headers)
