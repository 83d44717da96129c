"""The requests for a script's output, and the sites' answers. These may quote data, so they are in no event."""

from sqlalchemy import exists, insert, select, update

from murmur.protocol.errors import NotFound
from murmur.protocol.script_output import MAX_REQUESTS, ScriptOutput

from .access.audit import append_audit_entry
from .sql.database import Database, Transaction
from .sql.times import utc
from .tables import assignment, run, script_output


class ScriptOutputs:
    """One request and one text for each run and site."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def ask(self, run_id: str, client: str, *, by: str) -> None:
        """Ask a site, also for a newer text than it has sent. Raises NotFound unless it has worked on the run."""
        with self._db.write() as transaction:
            has_worked = exists().where(assignment.c.run == run_id, assignment.c.client == client)
            if not transaction.scalar(select(has_worked)):
                raise NotFound(f"{client} has not worked on the run {run_id}")
            _store(transaction, run_id, client, asked_at=transaction.now)
            append_audit_entry(transaction, "output requested", run_id, by=by, client=client)

    def add(self, run_id: str, client: str, text: str) -> None:
        """Store a site's text, which replaces an earlier one."""
        with self._db.write() as transaction:
            _store(transaction, run_id, client, asked_at=None, text=text, sent_at=transaction.now)

    def wanted_of(self, client: str) -> list[str]:
        """Return the runs for which a site has yet to answer."""
        is_wanted = script_output.c.client == client, script_output.c.asked_at.is_not(None)
        query = select(script_output.c.run).where(*is_wanted).order_by(script_output.c.asked_at.desc())
        with self._db.read() as connection:
            return [*connection.scalars(query.limit(MAX_REQUESTS))]

    def of(self, run_id: str) -> list[ScriptOutput]:
        """Return one for each site that has worked on a run, also if it was never asked."""
        clients = select(assignment.c.client).where(assignment.c.run == run_id).distinct().order_by(assignment.c.client)
        with self._db.read() as connection:
            outputs = {client: ScriptOutput(client=client) for client in connection.scalars(clients)}
            for row in connection.execute(select(script_output).where(script_output.c.run == run_id)):
                sent_at = None if row.sent_at is None else utc(row.sent_at)
                is_wanted = row.asked_at is not None
                outputs[row.client] = ScriptOutput(
                    client=row.client, is_wanted=is_wanted, text=row.text, sent_at=sent_at
                )
        return [*outputs.values()]


def _store(transaction: Transaction, run_id: str, client: str, **values: object) -> None:
    transaction.execute(select(run.c.id).where(run.c.id == run_id).with_for_update())  # a request may meet an answer
    statement = update(script_output).where(script_output.c.run == run_id, script_output.c.client == client)
    if not transaction.execute(statement.values(values)).rowcount:
        transaction.execute(insert(script_output).values({"run": run_id, "client": client, "text": ""} | values))
