"""Records the sites of each metric, and the sites of a run with other code or without training data."""

import sqlalchemy as sa
from alembic import op

revision = "0022"
down_revision = "0021"


def upgrade() -> None:
    for table, name, comment in (
        ("run", "task_code", "code and other_code of protocol.views.RunView"),
        ("run", "test_only", "clients without training data"),
        ("metric", "sites", "clients of its round; null: unknown or too many"),
        ("result", "sites", "only versions measured there compete; null: all"),
    ):
        op.add_column(table, sa.Column(name, sa.JSON(none_as_null=True), comment=comment))
