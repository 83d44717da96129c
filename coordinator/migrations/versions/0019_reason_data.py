"""codes and values of reasons"""

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"


def upgrade() -> None:
    for table in ("run", "attempt", "assignment"):
        op.add_column(table, sa.Column("reason_data", sa.JSON, comment="protocol.reasons.Reason.data"))
    # Queries tell late clients from lost ones by the code. Other old reasons are recognized when they are read.
    assignment = sa.table("assignment", sa.column("reason", sa.Text), sa.column("reason_data", sa.JSON))
    late = assignment.c.reason == "the round had enough updates before this one came"
    op.execute(sa.update(assignment).where(late).values(reason_data={"code": "late", "values": {}}))
