"""Adds the id that the database shares with its model store, and erases the small updates of stopped runs."""

import sqlalchemy as sa
from alembic import op

revision = "0029"
down_revision = "0028"

ERASE_UPDATES_OF_CLOSED_ATTEMPTS = """
UPDATE "update" SET data = NULL
WHERE data IS NOT NULL AND assignment NOT IN (
    SELECT assignment.id FROM assignment
    JOIN attempt ON attempt.run = assignment.run AND attempt.round = assignment.round AND attempt.n = assignment.attempt
    WHERE attempt.closed_at IS NULL
)
"""


def upgrade() -> None:
    op.create_table(
        "storage",
        sa.Column("n", sa.Integer, primary_key=True, autoincrement=False, comment="1; no row: it has no id yet"),
        sa.Column("id", sa.String(32), nullable=False, comment="random; the model store has the same"),
        sa.Column("paired", sa.Boolean, nullable=False, comment="a model store has received the id"),
        sa.Column("collected_at", sa.BigInteger, comment="the last garbage collection; the model store has the same"),
    )
    op.execute(ERASE_UPDATES_OF_CLOSED_ATTEMPTS)
