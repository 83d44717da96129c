"""All SQL of the coordinator: each method is one transaction, named after its purpose."""

import secrets
from collections.abc import Callable, Sequence

from .access.accounts import Accounts
from .access.audit import Audit
from .access.credentials import Credentials
from .access.second_factors import SecondFactors
from .access.vault import Vault
from .assignments import Assignments
from .baselines import RunBaselines
from .clients import Clients
from .deletion import Deletion
from .evaluations import Evaluations
from .events import Events
from .heartbeats import HeartbeatStore
from .leases import Lease
from .manifests import Manifests
from .notifications import Notifications
from .offers import Offers
from .preparations import Preparations
from .privacy import Ledger
from .records import Records
from .registry import Registry
from .reopening import Reopening
from .restores import Restores
from .rounds import Rounds
from .run_sites import RunSites
from .runs import Runs
from .script_outputs import ScriptOutputs
from .simulations import Simulations
from .site_errors import SiteErrors
from .site_memories import SiteMemories
from .sites import Sites
from .sql.database import Database
from .sql.migrate import migrate
from .storage import Storage
from .studies import Studies
from .tallies import Tallies
from .totals_answers import TotalsAnswers
from .turns import Turns


class Store:
    """The tables by subject, in one database whose schema is upgraded when it is opened."""

    def __init__(self, url: str, *, clock: Callable[[], float], keys: Sequence[bytes] = ()) -> None:
        """Open the database and upgrade its schema.

        Args:
            url: A `sqlite:///` or `postgresql://` URL.
            clock: Returns the current time in seconds since 1970.
            keys: The keys that encrypt the secrets in the database. The first one encrypts, and any decrypts.
        """
        self.db = Database(url, clock=clock)
        migrate(self.db.engine)

        self.credentials = Credentials(self.db)
        self.accounts = Accounts(self.db, self.credentials)
        self.second_factors = SecondFactors(self.db, self.credentials, Vault(keys))
        self.audit = Audit(self.db)
        self.clients = Clients(self.db)
        self.sites = Sites(self.db)
        self.totals_answers = TotalsAnswers(self.db)
        self.offers = Offers(self.db)
        self.script_outputs = ScriptOutputs(self.db)
        self.site_errors = SiteErrors(self.db)
        self.site_memories = SiteMemories(self.db)
        self.restores = Restores(self.db)
        self.events = Events(self.db)
        self.lease = Lease(self.db, holder=secrets.token_hex(8))
        self.rounds = Rounds(self.db, self.lease)
        self.turns = Turns(self.db, self.lease)
        self.assignments = Assignments(self.db)
        self.ledger = Ledger(self.db)
        self.runs = Runs(self.db)
        self.preparations = Preparations(self.db)
        self.run_sites = RunSites(self.db)
        self.reopening = Reopening(self.db)
        self.manifests = Manifests(self.db)
        self.notifications = Notifications(self.db, Vault(keys))
        self.registry = Registry(self.db)
        self.records = Records(self.db)
        self.tallies = Tallies(self.db)
        self.heartbeats = HeartbeatStore(self.db)
        self.deletion = Deletion(self.db)
        self.storage = Storage(self.db)
        self.simulations = Simulations(self.db)
        self.baselines = RunBaselines(self.db)
        self.evaluations = Evaluations(self.db)
        self.studies = Studies(self.db)

    def close(self) -> None:
        self.db.close()


__all__ = ["Store"]
