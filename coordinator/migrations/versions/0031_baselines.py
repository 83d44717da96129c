"""Adds a run's comparison with training alone."""

import sqlalchemy as sa
from alembic import op

revision = "0031"
down_revision = "0030"


def upgrade() -> None:
    comment = "protocol.evaluation.baseline_values.BaselineValues; null: none"
    op.add_column("run", sa.Column("baselines", sa.JSON(none_as_null=True), comment=comment))
