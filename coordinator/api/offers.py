"""The routes with which agents fetch offered code and answer."""

from fastapi import APIRouter
from fastapi.responses import JSONResponse

from murmur.protocol.messages import Accepted
from murmur.protocol.offers import ROUTE, OfferAnswer, Sha256

from .agents import Active, Bearer
from .http import WithParts, message_response, parse_message

router = APIRouter(prefix=ROUTE)


@router.get("")
def offers(client: Bearer, p: WithParts) -> JSONResponse:
    """The code that open runs offer to this site, each with the site's answer and the signed acceptances of others."""
    return message_response(p.service.offers_for(client))


@router.get("/{sha256}")
def offered_files(sha256: Sha256, client: Bearer, p: WithParts) -> JSONResponse:
    """The files and requirements of an offer. The site computes their hash itself."""
    return message_response(p.service.offer_for(client, sha256))


@router.post("/{sha256}/answer")
def offer_answer(sha256: Sha256, who: Active, p: WithParts) -> JSONResponse:
    """The site's decision about an offer, and the status of its check."""
    p.service.answer_offer(who.client, sha256, parse_message(OfferAnswer, who.body))
    return message_response(Accepted())
