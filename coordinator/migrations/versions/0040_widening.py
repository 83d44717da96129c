"""Adds the wider ranges of a masked attempt."""

import sqlalchemy as sa
from alembic import op

revision = "0040"
down_revision = "0039"


def upgrade() -> None:
    comment = "protocol.messages.SecureTerms.widening, by group"
    op.add_column("attempt", sa.Column("widening", sa.JSON(none_as_null=True), comment=comment))
