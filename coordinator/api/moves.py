"""The route from which agents learn the coordinator's next address or CA."""

from fastapi import APIRouter
from fastapi.responses import JSONResponse

from murmur.protocol.moves import ROUTE, AskMove

from .agents import Active
from .http import WithParts, message_response, parse_message

router = APIRouter(prefix=ROUTE)


@router.post("")
def planned_move(who: Active, p: WithParts) -> JSONResponse:
    """The coordinator's next address and CA, if it plans a change, signed together with the site's nonce."""
    return message_response(p.announcer.answer(who.client, parse_message(AskMove, who.body)))
