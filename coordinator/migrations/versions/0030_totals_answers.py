"""Adds each site's signed answer about its totals."""

import sqlalchemy as sa
from alembic import op

revision = "0030"
down_revision = "0029"


def upgrade() -> None:
    comment = "protocol.totals_answers.SignedAnswer; null: none"
    op.add_column("client", sa.Column("totals_answer", sa.JSON(none_as_null=True), comment=comment))
