"""Adds where the settings of a run came from."""

import sqlalchemy as sa
from alembic import op

revision = "0034"
down_revision = "0033"


def upgrade() -> None:
    comment = "protocol.recipes.provenance.Provenance of its recipe"
    op.add_column("run", sa.Column("provenance", sa.JSON(none_as_null=True), comment=comment))
