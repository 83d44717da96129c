"""Adds accounts of an OpenID provider, second factors, and the sign-in policy."""

import sqlalchemy as sa
from alembic import op

revision = "0024"
down_revision = "0023"


def upgrade() -> None:
    op.add_column("account", sa.Column("issuer", sa.Text, comment="of its OpenID provider; null: a local account"))
    op.add_column("account", sa.Column("subject", sa.Text, comment="its id at the provider"))
    with op.batch_alter_table("credential") as credential:
        verified = "has passed a second factor"
        credential.add_column(
            sa.Column("verified", sa.Boolean, nullable=False, server_default=sa.false(), comment=verified)
        )
        credential.drop_constraint(op.f("ck_credential_kind"), type_="check")
        credential.create_check_constraint(op.f("ck_credential_kind"), "kind IN ('session', 'link', 'api', 'pending')")
    op.create_table(
        "second_factor",
        sa.Column("account", sa.String(64), sa.ForeignKey("account.name"), primary_key=True),
        sa.Column("secret", sa.Text, nullable=False, comment="of the authenticator app, encrypted"),
        sa.Column("step", sa.BigInteger, nullable=False, comment="time step of the last accepted code"),
        sa.Column("recovery", sa.JSON, nullable=False, comment="SHA-256 of the unused recovery codes"),
        sa.Column("failures", sa.Integer, nullable=False, comment="wrong codes in a row"),
        sa.Column("retry_at", sa.Float, nullable=False, comment="no code of the app is checked before"),
    )
    op.create_table(
        "sign_in_policy",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False, comment="1; no row: the defaults"),
        sa.Column("second_factor", sa.Boolean, nullable=False, comment="every account needs one"),
        sa.Column("token_days", sa.Integer, nullable=False, comment="maximum age of API tokens; 0: none"),
    )
