"""indexes for repeated seeds and for a client's newest assignments"""

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"


def upgrade() -> None:
    op.add_column("run", sa.Column("masked_seed", sa.BigInteger, comment="its recipe's seed; null if it is not masked"))
    run = sa.table("run", sa.column("masked_seed", sa.BigInteger), sa.column("recipe", sa.JSON))
    seed = sa.cast(run.c.recipe["seed"].as_string(), sa.BigInteger)  # as_integer() has 32 bits in PostgreSQL
    op.execute(sa.update(run).where(run.c.recipe["secure", "on"].as_boolean()).values(masked_seed=seed))
    op.drop_index(op.f("ix_run_task"))  # the next one begins with its column
    op.create_index(op.f("ix_run_by_seed"), "run", ["task", "masked_seed"])
    op.create_index(op.f("ix_assignment_newest"), "assignment", ["client", "offered_at"])
