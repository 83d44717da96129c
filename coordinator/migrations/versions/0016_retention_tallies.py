"""retention rules; sums by client over ended runs; indexes for counts"""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"

INDEXES = {
    "ix_run_tallied": ("run", "tallied"),
    "ix_run_dp": ("run", "dp", "created_at", "id"),
    "ix_run_by_state": ("run", "state", "deleted_at", "held_by", "created_at", "id"),
    "ix_run_by_name": ("run", "name", "deleted_at", "created_at", "id"),
    "ix_result_name": ("result", "name"),
    "ix_assignment_lost": ("assignment", "client", "lost_at"),
    "ix_assignment_held": ("assignment", "client", "state"),
    "ix_update_received_at": ("update", "received_at"),
}


def upgrade() -> None:
    for name, comment in (("dp", "its recipe has differential privacy"), ("tallied", "it is in table tally")):
        op.add_column("run", sa.Column(name, sa.Boolean, nullable=False, server_default=sa.false(), comment=comment))
    run = sa.table("run", sa.column("dp", sa.Boolean), sa.column("recipe", sa.JSON))
    op.execute(sa.update(run).where(run.c.recipe["dp", "mode"].as_string() != "off").values(dp=True))
    for name in ("ix_run_name", "ix_run_state", "ix_assignment_client"):  # new ones begin with their columns
        op.drop_index(op.f(name))
    for name, (table, *columns) in INDEXES.items():
        op.create_index(op.f(name), table, columns)
    others = "a name of runs; empty: all without their own rule"
    multiples = "versions with a multiple of it keep their files; 0: none"
    op.create_table(
        "retention",
        sa.Column("model", sa.String(64), primary_key=True, comment=others),
        sa.Column("every", sa.Integer, nullable=False, comment=multiples),
        sa.Column("days", sa.Float, nullable=False, comment="younger versions keep their files"),
    )
    op.create_table(
        "tally",
        sa.Column("client", sa.String(64), sa.ForeignKey("client.id"), primary_key=True),
        sa.Column("name", sa.String(16), primary_key=True, comment="what is added up: see store.tallies"),
        sa.Column("value", sa.Float, nullable=False, comment="sum over the tallied runs"),
    )
