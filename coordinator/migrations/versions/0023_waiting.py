"""Adds why a client is not working, its suspension, and attempts that do not count."""

import sqlalchemy as sa
from alembic import op

revision = "0023"
down_revision = "0022"


def upgrade() -> None:
    report = "protocol.availability.Availability; null: empty"
    op.add_column("client", sa.Column("availability", sa.JSON(none_as_null=True), comment=report))
    op.add_column("client", sa.Column("reported_at", sa.Float, comment="when it last reported its availability"))
    op.add_column("client", sa.Column("suspended_by", sa.String(64), comment="null: it may take part"))
    excused = "it does not count against cohort.attempts"
    op.add_column(
        "attempt", sa.Column("excused", sa.Boolean, nullable=False, server_default=sa.false(), comment=excused)
    )
