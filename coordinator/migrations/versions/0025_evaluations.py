"""Adds the evaluations of models."""

import sqlalchemy as sa
from alembic import op

revision = "0025"
down_revision = "0024"


def upgrade() -> None:
    op.create_table(
        "evaluation",
        sa.Column("run", sa.String(32), sa.ForeignKey("run.id"), primary_key=True, comment="that measures it"),
        sa.Column("model", sa.String(64), nullable=False, index=True, comment="SHA-256 of the model's file"),
        sa.Column("against", sa.String(64), nullable=False, comment="of the model that it is compared with, or empty"),
        sa.Column("findings", sa.JSON(none_as_null=True), comment="null until the run has finished"),
    )
