"""Adds the late updates that an attempt asks for."""

import sqlalchemy as sa
from alembic import op

revision = "0033"
down_revision = "0032"


def upgrade() -> None:
    comment = "protocol.messages.LateUpdate by client, for those that send one instead of training"
    op.add_column("attempt", sa.Column("late", sa.JSON(none_as_null=True), comment=comment))
