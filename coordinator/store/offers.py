"""The task code that runs offer to sites, and the sites' answers. Offers are kept, so that models stay measurable."""

from collections.abc import Collection

from sqlalchemy import Connection, delete, insert, select

from murmur.protocol.encoding import b64
from murmur.protocol.errors import NotFound
from murmur.protocol.offers import ACCEPTED_STATES, MAX_LISTED, MAX_REVIEWS, ListedOffer, Offer, OfferAnswer, Review
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.site_code import short_hash

from .access.audit import append_audit_entry
from .sql.database import Database, Transaction
from .tables import client, offer, offer_answer


class Offers:
    """Offers by their hashes, each with one answer per site."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def add(self, new_offer: Offer, *, by: str) -> None:
        """Store an offer, unless it is there already."""
        with self._db.write() as transaction:
            if is_offer(transaction, new_offer.sha256):
                return
            row = {"content": new_offer.model_dump_json(), "author": by, "offered_at": transaction.now}
            transaction.execute(insert(offer).values(sha256=new_offer.sha256, **row))
            append_audit_entry(transaction, "code offered", new_offer.task, by=by, code=new_offer.sha256)

    def find(self, sha256: str) -> Offer | None:
        with self._db.read() as connection:
            content = connection.scalar(select(offer.c.content).where(offer.c.sha256 == sha256))
        return Offer.model_validate_json(content) if content else None

    def answer(self, sha256: str, site: str, answer: OfferAnswer) -> None:
        """Replace a site's answer, and add a new decision to the audit log. Raises NotFound for an unknown offer."""
        this_answer = (offer_answer.c.offer == sha256, offer_answer.c.client == site)
        with self._db.write() as transaction:
            if not is_offer(transaction, sha256):
                raise NotFound(f"there is no offer {short_hash(sha256)}")
            earlier = transaction.scalar(select(offer_answer.c.answer).where(*this_answer)) or {}
            row = {"answer": answer.model_dump(mode="json"), "answered_at": transaction.now}
            transaction.execute(delete(offer_answer).where(*this_answer))
            transaction.execute(insert(offer_answer).values(offer=sha256, client=site, **row))

            if action := _new_decision(OfferAnswer.model_validate(earlier), answer):
                details = {"reviewer": answer.reviewer} if answer.reviewer else {}
                append_audit_entry(transaction, action, site, by=site, code=sha256, **details)

    def has_answer(self, sha256: str, site: str) -> bool:
        query = select(offer_answer.c.client).where(offer_answer.c.offer == sha256, offer_answer.c.client == site)
        with self._db.read() as connection:
            return connection.scalar(query) is not None

    def recent_answerers(self, sha256: str, *, within_s: float) -> set[str]:
        """Return the sites whose answer to an offer has changed in the last `within_s` seconds."""
        is_recent = offer_answer.c.answered_at > self._db.clock() - within_s
        query = select(offer_answer.c.client).where(offer_answer.c.offer == sha256, is_recent)
        with self._db.read() as connection:
            return set(connection.scalars(query))

    def listed(self, site: str, wanted: Collection[str]) -> list[ListedOffer]:
        """Return the offers among the `wanted` hashes, and then the newest others that the site has answered."""
        own_answer = (offer_answer.c.offer == offer.c.sha256) & (offer_answer.c.client == site)
        is_wanted = offer.c.sha256.in_(wanted)
        query = select(offer.c.sha256, offer.c.author, offer_answer.c.answer).outerjoin(offer_answer, own_answer)
        query = query.where(is_wanted | offer_answer.c.client.is_not(None))
        query = query.order_by(is_wanted.desc(), offer.c.offered_at.desc()).limit(MAX_LISTED)
        with self._db.read() as connection:
            return [
                ListedOffer(
                    sha256=row.sha256,
                    author=row.author,
                    answer=OfferAnswer.model_validate(row.answer or {}),
                    reviews=_reviews(connection, row.sha256),
                )
                for row in connection.execute(query).all()
            ]


def is_offer(connection: Connection | Transaction, sha256: str) -> bool:
    return connection.scalar(select(offer.c.sha256).where(offer.c.sha256 == sha256)) is not None


def offer_waits(connection: Connection, sha256: str, open_sites: Collection[str]) -> dict[str, Reason]:
    """Return why sites with an open task can't work on a run whose recipe has this `task_sha256`."""
    if not open_sites:
        return {}
    if not is_offer(connection, sha256):
        return dict.fromkeys(open_sites, Why.CODE_NOT_OFFERED())

    query = select(offer_answer.c.client, offer_answer.c.answer).where(offer_answer.c.offer == sha256)
    answers = {site: OfferAnswer.model_validate(answer) for site, answer in connection.execute(query)}
    return {site: why for site in open_sites if (why := answers.get(site, OfferAnswer()).why)}


def _reviews(connection: Connection, sha256: str) -> tuple[Review, ...]:
    """Return the first signed acceptances of an offer by sites that are still approved."""
    signature = offer_answer.c.answer["signature"].as_string()
    query = select(client.c.id, client.c.public_key, signature).join_from(offer_answer, client)
    query = query.where(offer_answer.c.offer == sha256, client.c.state == "active", signature != "")
    rows = connection.execute(query.order_by(offer_answer.c.answered_at).limit(MAX_REVIEWS))
    return tuple(Review(site=site, public_key=b64(key), signature=signed) for site, key, signed in rows)


def _new_decision(earlier: OfferAnswer, answer: OfferAnswer) -> str:
    """Return the audit log's action for a changed answer; empty if only the result of the check has changed."""
    was_accepted = earlier.state in ACCEPTED_STATES
    if answer.state in ACCEPTED_STATES:
        return "" if was_accepted and answer.reviewer == earlier.reviewer else "code accepted"
    if answer.state == "denied":
        return "" if earlier.state == "denied" else "code denied"
    return "acceptance of code withdrawn" if was_accepted else ""
