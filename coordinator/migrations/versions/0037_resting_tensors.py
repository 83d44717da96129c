"""Adds the tensors that a round doesn't send, and the version with which the sites' scripts end."""

import sqlalchemy as sa
from alembic import op

revision = "0037"
down_revision = "0036"


def upgrade() -> None:
    op.add_column("round", sa.Column("resting", sa.Text, comment="protocol.resting: what the previous mean suggests"))
    op.add_column("attempt", sa.Column("resting", sa.Text, comment="protocol.resting: the tensors that it leaves out"))
    comment = "after the final evaluation: the best version, with which the sites' scripts end"
    op.add_column("attempt", sa.Column("ends_with", sa.Integer, comment=comment))
