"""Adds a script's turn at its sites, and the device and the last step of an assignment."""

import sqlalchemy as sa
from alembic import op

revision = "0041"
down_revision = "0040"


def upgrade() -> None:
    op.add_column("run", sa.Column("turn_at", sa.Float(), comment="since when its script has its sites; null: not now"))
    op.add_column("assignment", sa.Column("step_at", sa.Float(), comment="when it last reported a further step"))
    op.add_column("assignment", sa.Column("device", sa.String(length=8), comment="protocol.messages.Progress.device"))
