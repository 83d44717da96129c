"""The routes with which a site and the coordinator compare their memories."""

from typing import Annotated

from fastapi import APIRouter, Query, Request
from fastapi.responses import JSONResponse
from starlette.concurrency import run_in_threadpool

from murmur.protocol.catch_up import LOST_STATE_ROUTE, ROUTE, LostState, PastAssignment, SiteMemory
from murmur.protocol.errors import BadRequest
from murmur.protocol.messages import Accepted

from .agents import Bearer
from .http import WithParts, message_response, parse_message, read_body

router = APIRouter()


@router.get(ROUTE)
def coordinator_memory(client: Bearer, p: WithParts, skip: Annotated[int, Query(ge=0, lt=1 << 31)] = 0) -> JSONResponse:
    """What the coordinator knows of this site's work and refusals, newest first."""
    return message_response(p.service.memory_of(client, skip))


@router.get(ROUTE + "/{assignment}")
def past_assignment(assignment: str, client: Bearer, p: WithParts) -> JSONResponse:
    """An earlier assignment that this site has forgotten."""
    return message_response(p.service.past_assignment(client, assignment))


@router.post(ROUTE)
async def site_memory(request: Request, client: Bearer, p: WithParts) -> JSONResponse:
    """What this site has worked on, newest first. The response names the work that the coordinator has lost."""
    memory = parse_message(SiteMemory, await read_body(request))
    return message_response(await run_in_threadpool(p.service.compare_memory, client, memory))


@router.post(ROUTE + "/{assignment}")
async def returned_assignment(assignment: str, request: Request, client: Bearer, p: WithParts) -> JSONResponse:
    """An assignment that the coordinator has lost, and that has spent this site's own privacy."""
    past = parse_message(PastAssignment, await read_body(request))
    if past.assignment.id != assignment:
        raise BadRequest("the message is about another assignment than its address")
    await run_in_threadpool(p.service.take_back_assignment, client, past)
    return message_response(Accepted())


@router.post(LOST_STATE_ROUTE)
async def lost_state(request: Request, client: Bearer, p: WithParts) -> JSONResponse:
    """This site continues a run without its local state."""
    lost = parse_message(LostState, await read_body(request))
    await run_in_threadpool(p.service.report_lost_state, client, lost)
    return message_response(Accepted())
