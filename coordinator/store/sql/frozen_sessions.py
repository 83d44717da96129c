"""Disconnects a coordinator that has frozen within a write to PostgreSQL, so that its locks are released.

PostgreSQL does that by itself for a session that is idle in a transaction. But a session counts as active while it
waits for the rest of a batch of rows, or for its client to read a large result, and no timeout ends that wait.
"""

from sqlalchemy import Executable, text

from .. import tables
from .engine import FROZEN_S

LOCK_TIMEOUT = "55P03"  # PostgreSQL's error after `lock_timeout`

# An ordinary role may see and end its own sessions. Readers such as pg_dump have none of these locks.
_END_FROZEN_SESSIONS = text("""
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE datname = current_database() AND usename = session_user
      AND wait_event IN ('ClientRead', 'ClientWrite')
      AND state_change < clock_timestamp() - make_interval(secs => :frozen_s)
      AND pid IN (
        SELECT pid FROM pg_locks WHERE granted AND (
          (locktype = 'advisory' AND ((classid::bigint << 32) | objid::bigint) = :write_lock)
          OR (mode <> 'AccessShareLock' AND relation::regclass::text = ANY(:tables))
        )
      )
""")


def end_frozen_sessions(write_lock: int) -> Executable:
    """Return a statement that ends and counts the frozen sessions that hold this lock, or write to Murmur's tables."""
    return _END_FROZEN_SESSIONS.bindparams(frozen_s=FROZEN_S, write_lock=write_lock, tables=[*tables.metadata.tables])
