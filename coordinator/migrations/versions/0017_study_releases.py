"""the frozen lists of a study's sites"""

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"


def upgrade() -> None:
    op.create_table(
        "study_release",
        sa.Column("study", sa.String(64), primary_key=True, comment="its name"),
        sa.Column("n", sa.Integer, primary_key=True, comment="from 1; new runs use the highest"),
        sa.Column("sites", sa.JSON, nullable=False, comment="sorted names of the clients in each sum"),
        sa.Column("created_by", sa.String(64), nullable=False),
        sa.Column("created_at", sa.Float, nullable=False),
    )
