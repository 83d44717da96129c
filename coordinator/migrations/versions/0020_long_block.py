"""Records whether a masked attempt has the long auxiliary block."""

import sqlalchemy as sa
from alembic import op

revision = "0020"
down_revision = "0019"


def upgrade() -> None:
    column = sa.Column(
        "long_block", sa.Boolean, nullable=False, server_default=sa.false(), comment="its auxiliary block is long"
    )
    op.add_column("attempt", column)
