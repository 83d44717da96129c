"""The routes with which agents say who may learn their totals, and read what the other sites have said."""

from fastapi import APIRouter
from fastapi.responses import JSONResponse

from murmur.protocol.messages import Accepted
from murmur.protocol.totals_answers import ROUTE, SignedAnswer, SignedAnswers

from .agents import Active, Bearer
from .http import WithParts, message_response, parse_message

router = APIRouter(prefix=ROUTE)


@router.get("")
def totals_answers(client: Bearer, p: WithParts) -> JSONResponse:
    """Each site's signed answer about its totals, also of those that have left. The site verifies them itself."""
    return message_response(SignedAnswers(answers=p.store.totals_answers.signed()))


@router.post("")
def answer_about_totals(who: Active, p: WithParts) -> JSONResponse:
    """This site's signed answer to the question who may learn its totals and results."""
    p.store.totals_answers.add(who.client, parse_message(SignedAnswer, who.body))
    return message_response(Accepted())
