"""Adds the requests for a script's output, and the sites' answers."""

import sqlalchemy as sa
from alembic import op

revision = "0042"
down_revision = "0041"


def upgrade() -> None:
    op.create_table(
        "script_output",
        sa.Column("client", sa.String(64), sa.ForeignKey("client.id"), primary_key=True),
        sa.Column("run", sa.String(32), sa.ForeignKey("run.id"), primary_key=True),
        sa.Column("asked_at", sa.Float(), comment="null: the site has answered"),
        sa.Column("text", sa.Text(), nullable=False, comment="as the site's staff sent it; it may quote data"),
        sa.Column("sent_at", sa.Float()),
    )
