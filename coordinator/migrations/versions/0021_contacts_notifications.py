"""Adds the clients' display names and contacts, the runs' descriptions and tags, and notifications."""

import sqlalchemy as sa
from alembic import op

revision = "0021"
down_revision = "0020"


def upgrade() -> None:
    op.create_table(
        "profile",
        sa.Column("client", sa.String(64), primary_key=True, comment="it may only be invited so far"),
        sa.Column("display_name", sa.Text, nullable=False),
        sa.Column("contact", sa.Text, nullable=False, comment="whom to call"),
    )
    op.create_table(
        "notification",
        sa.Column("id", sa.String(16), primary_key=True),
        sa.Column("settings", sa.JSON, nullable=False, comment="protocol.views.notifications.Subscription"),
        sa.Column("after", sa.BigInteger, nullable=False, comment="id of the last event that it has handled"),
        sa.Column("error", sa.Text, nullable=False, comment="why its last message was not delivered"),
    )
    op.add_column("client", sa.Column("offline_at", sa.Float, comment="when its last absence was logged"))
    op.add_column("run", sa.Column("description", sa.Text, nullable=False, server_default=""))
    op.add_column("run", sa.Column("tags", sa.Text, nullable=False, server_default="", comment="separated by spaces"))
