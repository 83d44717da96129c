"""The routes with which agents report why they are not working, and send what their staff have read."""

from typing import Annotated

from fastapi import APIRouter, Query, Request
from fastapi.responses import JSONResponse
from starlette.concurrency import run_in_threadpool

from murmur.protocol import script_output
from murmur.protocol.availability import ROUTE, Availability
from murmur.protocol.messages import Accepted
from murmur.protocol.site_errors import ErrorText

from .agents import Active, Bearer
from .http import WithParts, message_response, parse_message, read_body

router = APIRouter()
ReportNumber = Annotated[int, Query(ge=0, lt=1 << 63, description="grows when the site's refusals change; 0: unknown")]


@router.post(ROUTE)
async def availability(request: Request, client: Bearer, p: WithParts, n: ReportNumber = 0) -> JSONResponse:
    """Why this site is not working. A site that approves runs gets their requests in return."""
    report = parse_message(Availability, await read_body(request))
    return message_response(await run_in_threadpool(p.service.report_availability, client, report, n))


@router.post("/v1/assignments/{assignment}/error")
def error_text(assignment: str, who: Active, p: WithParts) -> JSONResponse:
    """The text of an error, which the site's staff have chosen to send. Admins and the run's owner see it."""
    p.service.add_site_error(who.client, assignment, parse_message(ErrorText, who.body).text)
    return message_response(Accepted())


@router.get(script_output.ROUTE)
def output_requests(client: Bearer, p: WithParts) -> JSONResponse:
    """The runs for which an admin has asked this site for its script's output."""
    return message_response(script_output.OutputRequests(runs=tuple(p.service.wanted_outputs(client))))


@router.post("/v1/assignments/{assignment}/output")
def output_text(assignment: str, who: Active, p: WithParts) -> JSONResponse:
    """A script's output in that assignment's run, which the site's staff have chosen to send."""
    p.service.add_output(who.client, assignment, parse_message(script_output.OutputText, who.body).text)
    return message_response(Accepted())
