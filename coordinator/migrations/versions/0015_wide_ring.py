"""masked attempts without a known sum of weights use a wider ring"""

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"


def upgrade() -> None:
    about = "masked in the ring of 48 bits"
    op.add_column("attempt", sa.Column("wide", sa.Boolean, nullable=False, server_default=sa.false(), comment=about))
