"""Dictionaries and releases of studies; all versions are kept."""

import math
from collections.abc import Collection, Sequence
from typing import Any

from sqlalchemy import Connection, Row, RowMapping, Select, and_, exists, func, insert, select, update

from murmur.privacy.subtraction import revealed
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.studies import MIN_SITES, Release, StudyView
from murmur.protocol.views.roles import Account, Owner, Right, require

from .access.audit import append_audit_entry
from .sql.database import Database, Transaction
from .sql.times import utc
from .tables import run, study, study_owner, study_release, version


class Studies:
    """The published dictionaries of studies, and their releases, which fix the sites in each sum."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def publish(
        self, name: str, sha256: str, values: dict[str, Any], *, by: str, account: Account | None = None
    ) -> None:
        """Publish a dictionary; has no effect if it is already the current one.

        `account` becomes the owner of a new study. For an existing one, NotAllowed is raised unless it may lead it.
        """
        with self._db.write() as transaction:
            newest = select(study.c.sha256).where(study.c.name == name).order_by(study.c.published_at.desc()).limit(1)
            current_sha256 = transaction.scalar(newest)
            if current_sha256 == sha256:
                return

            # Checked in this transaction, so that only one of two people who publish a new name together gets it.
            _require_lead(transaction, name, account)
            if account and current_sha256 is None:
                transaction.execute(insert(study_owner).values(study=name, account=account.id, name=account.name))

            row = {"published_by": by, "published_at": transaction.now}
            republish = update(study).where(study.c.sha256 == sha256).values(row)
            was_published_before = transaction.execute(republish).rowcount
            if not was_published_before:
                transaction.execute(insert(study).values(sha256=sha256, name=name, dictionary=values, **row))
            transaction.append_event("study", study=name, sha256=sha256, by=by)
            append_audit_entry(transaction, "study published", name, by=by, dictionary=sha256)

    def release(self, name: str, sites: Collection[str], *, by: str, account: Account | None = None) -> None:
        """Freeze the list of sites for a study's further runs, as a new release.

        Nothing happens if the current release has the same sites and no run yet.

        Raises:
            NotAllowed: `account` may not lead the study.
            Conflict: There are too few sites, or results of this release and earlier ones could together reveal a
                site's sums.
        """
        names = sorted({*sites})
        with self._db.write() as transaction:
            _require_lead(transaction, name, account)
            releases = transaction.execute(_releases_query(name)).all()
            earlier_sites = _binding_sites(transaction, name, releases)
            if releases and releases[-1].sites == names:
                # A study's runs have its name as their task.
                runs_since = select(run.c.id).where(run.c.task == name, run.c.created_at >= releases[-1].created_at)
                if transaction.scalar(runs_since.limit(1)) is None:
                    return

            if len(names) < MIN_SITES:
                raise Conflict(f"a release needs {MIN_SITES} sites: with fewer, a site could learn another's sums")
            if exposed_sites := sorted(revealed(earlier_sites, [names], strict=True)):
                raise Conflict(
                    f"subtracting the results of the releases would reveal the sums of {', '.join(exposed_sites)}: "
                    f"sites can only join or leave a study in groups of {MIN_SITES} or more"
                )

            n = len(releases) + 1
            transaction.execute(
                insert(study_release).values(study=name, n=n, sites=names, created_by=by, created_at=transaction.now)
            )
            append_audit_entry(transaction, "study released", name, by=by, sites=", ".join(names))

    def get(self, name: str) -> StudyView:
        """Return the current version of a study. Raises NotFound."""
        with self._db.read() as connection:
            query = select(study).where(study.c.name == name).order_by(study.c.published_at.desc()).limit(1)
            if row := connection.execute(query).mappings().first():
                return _study_view(connection, row)
        published = ", ".join(view.name for view in self.all()) or "none"
        raise NotFound(f"no study {name!r} is published here; there are: {published}")

    def owner(self, name: str) -> Owner | None:
        """Return a study's owner; None if the study is from before studies had owners, or does not exist."""
        with self._db.read() as connection:
            return _owner_of(connection, name)

    def all(self) -> list[StudyView]:
        """Return the current version of each study, ordered by name."""
        newest = select(study.c.name, func.max(study.c.published_at).label("at")).group_by(study.c.name).subquery()
        is_newest = (newest.c.name == study.c.name) & (newest.c.at == study.c.published_at)
        with self._db.read() as connection:
            rows = connection.execute(select(study).join(newest, is_newest).order_by(study.c.name)).mappings().all()
            return [_study_view(connection, row) for row in rows]


def _owner_of(connection: Connection | Transaction, name: str) -> Owner | None:
    row = connection.execute(select(study_owner).where(study_owner.c.study == name)).first()
    return Owner(row.account, row.name, of=f"the study {name}") if row else None


def _require_lead(transaction: Transaction, name: str, account: Account | None) -> None:
    if account:
        require(account, Right.LEAD, lambda: _owner_of(transaction, name))


def _binding_sites(transaction: Transaction, name: str, releases: Sequence[Row[Any]]) -> list[list[str]]:
    """Return the sites of each release, unless all of its runs have failed before their first sum.

    Sites refuse a release that conflicts with one that a restore has lost. It must not block the right one.
    """
    has_sum = exists().where(version.c.run == run.c.id, version.c.n > 0)
    is_fruitless = and_(run.c.state == "failed", ~has_sum)
    runs = transaction.execute(select(run.c.created_at, is_fruitless).where(run.c.task == name)).all()

    sites: list[list[str]] = []
    end_times = [*(release.created_at for release in releases[1:]), math.inf]
    for release, ended_at in zip(releases, end_times, strict=False):
        outcomes = [fruitless for created_at, fruitless in runs if release.created_at <= created_at <= ended_at]
        if not outcomes or not all(outcomes):
            sites.append(release.sites)
    return sites


def _releases_query(name: str) -> Select[Any]:
    return select(study_release).where(study_release.c.study == name).order_by(study_release.c.n)


def _study_view(connection: Connection, row: RowMapping) -> StudyView:
    """Return a study's view from the row of its dictionary, with all its releases."""
    return StudyView(
        name=row["name"],
        sha256=row["sha256"],
        values=row["dictionary"],
        by=row["published_by"],
        published_at=utc(row["published_at"]),
        releases=tuple(
            Release(n=release.n, sites=release.sites, by=release.created_by, created_at=utc(release.created_at))
            for release in connection.execute(_releases_query(row["name"]))
        ),
    )
