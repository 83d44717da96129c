"""Adds how far the preparation of a run has come."""

import sqlalchemy as sa
from alembic import op

revision = "0035"
down_revision = "0034"


def upgrade() -> None:
    op.create_table(
        "preparation",
        sa.Column("run", sa.String(32), sa.ForeignKey("run.id"), primary_key=True, comment="that has no version yet"),
        sa.Column("model", sa.String(64), comment="SHA-256 of its first weights, which lack the shared values"),
        sa.Column("progress", sa.JSON, nullable=False, comment="coordinator.store.preparations.Progress"),
    )
