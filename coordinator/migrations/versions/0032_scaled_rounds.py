"""Adds the scales of masked rounds, and the change that leads to a round's version."""

import sqlalchemy as sa
from alembic import op

revision = "0032"
down_revision = "0031"


def upgrade() -> None:
    comment = "protocol.messages.SecureTerms.shifts, as the previous sum suggests them"
    op.add_column("round", sa.Column("shifts", sa.JSON(none_as_null=True), comment=comment))
    comment = "protocol.messages.ModelChange that leads to its version; the blob may be gone"
    op.add_column("round", sa.Column("change", sa.JSON(none_as_null=True), comment=comment))
    comment = "masked in 16 bits, with its round's shifts"
    op.add_column(
        "attempt", sa.Column("scaled", sa.Boolean, nullable=False, server_default=sa.false(), comment=comment)
    )
