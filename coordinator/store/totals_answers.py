"""The sites' signed answers about their totals. They stay when a site leaves: see `protocol.totals_answers`."""

from sqlalchemy import select, update

from murmur.protocol.errors import BadRequest
from murmur.protocol.totals_answers import Answer, SignedAnswer

from .access.audit import append_audit_entry
from .sql.database import Database
from .tables import client


class TotalsAnswers:
    """The newest answer of each site."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def add(self, name: str, signed: SignedAnswer) -> None:
        """Store a site's answer unless a newer one is there. A changed answer goes into the audit log.

        Raises:
            BadRequest: It is not signed by this site.
        """
        this_site = client.c.id == name
        with self._db.write() as transaction:
            query = select(client.c.public_key, client.c.totals_answer).where(this_site)
            public_key, stored = transaction.execute(query).one()
            if signed.site != name or not signed.is_signed_by(public_key):
                raise BadRequest("the answer is not signed with this client's key")

            earlier = SignedAnswer.model_validate(stored) if stored else None
            if not signed.replaces(earlier):
                return
            transaction.execute(update(client).where(this_site).values(totals_answer=signed.model_dump(mode="json")))
            if earlier is None or earlier.answer != signed.answer:
                append_audit_entry(transaction, "answered about totals", name, by=name, answer=signed.answer)

    def signed(self) -> tuple[SignedAnswer, ...]:
        """Return the answers as the sites have signed them, ordered by site."""
        query = select(client.c.totals_answer).where(client.c.totals_answer.is_not(None)).order_by(client.c.id)
        with self._db.read() as connection:
            return tuple(SignedAnswer.model_validate(stored) for stored in connection.scalars(query))

    def by_site(self) -> dict[str, Answer]:
        """Return the answer of each site that has sent one."""
        return {signed.site: signed.answer for signed in self.signed()}
