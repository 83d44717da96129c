"""What a run records about its sites: their code, their data's names and columns, or a lack of training data."""

import json
from collections import Counter
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection, select, update

from murmur.protocol.data_names import FoundNames, name_differences, why_sites_disagree
from murmur.protocol.evaluation.question import compared_offers, evaluation_question
from murmur.protocol.offers import OPEN
from murmur.protocol.omitted import Omitted
from murmur.protocol.reasons import Reason, Why, to_json
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.site_arguments import why_closed
from murmur.protocol.site_code import RanWith, first_run_with
from murmur.protocol.studies import reported_columns

from .offers import is_offer, offer_waits
from .reopening import end_after_failure
from .run_arguments import argument_fields, facts_from_report
from .run_facts import RunFacts, change_facts, lock_facts
from .sql.database import Database, Transaction
from .sql.times import utc
from .tables import client, run


class RunSites:
    """The sites that a run has to exclude or point out."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def review(self, run_id: str, recipe: Recipe, *, trains: bool = False, record: bool = True) -> dict[str, Reason]:
        """Compare the online sites' task code with the run's, and return the sites that can't join the next round.

        If the recipe pins the task's hash, a site with other code is excluded. Otherwise it may take part, and is only
        recorded in the run's facts, for display.

        Args:
            run_id: The run.
            recipe: Its recipe.
            trains: Whether the next round trains, which excludes the sites without training data.
            record: Whether to store the sites whose code differs.

        Returns:
            The reason for each excluded site.
        """
        candidates = _online_candidates(recipe, self._db.clock())
        with self._db.read() as connection:
            query = select(run.c.task_code, run.c.test_only).where(run.c.id == run_id)
            stored_facts, test_only = connection.execute(query).one()
            facts: RunFacts = stored_facts or {}
            comparison = _compare_code(connection, recipe, candidates, facts.get("code", ""))
        if facts.get("code_ran"):  # sites keep old code, so they may still run the run's, and report if they don't
            comparison = comparison._replace(differing=comparison.unfit)

        if record and facts | _facts_from_polls(facts, comparison) != facts:
            with self._db.write() as transaction:
                change_facts(transaction, run_id, **_facts_from_polls(lock_facts(transaction, run_id), comparison))

        reasons: dict[str, Reason] = {}
        if trains:
            for name in test_only or ():
                reasons[name] = Why.NO_TRAINING_DATA()
        for name in comparison.unfit:
            reasons[name] = Why.TASK_DIFFERS()
        return reasons | comparison.without_offer

    def add_code(self, run_id: str, name: str, round_n: int, code: str) -> None:
        """Record that a site runs this code from this round on.

        Until then, the run's code comes from polls, which may be out of date. The first report replaces it, unless its
        site is known to differ from the others.
        """
        with self._db.write() as transaction:
            facts = lock_facts(transaction, run_id)
            changes = facts.get("code_changes", [])
            is_known_to_differ = facts.get("other_code", {}).get(name) == code
            is_confirmed = facts.get("code_ran", False)
            run_code = facts.get("code", "") if is_confirmed or is_known_to_differ else code

            earlier_codes = [change["code"] for change in changes if change["site"] == name]
            if code != [run_code, *earlier_codes][-1]:
                changes = [*changes, {"site": name, "round": round_n, "code": code}]
            code_ran = is_confirmed or code == run_code
            other_code = dict(facts.get("other_code", {}))
            if not is_known_to_differ:
                other_code.pop(name, None)  # its poll was out of date
            changed = RunFacts(code=run_code, code_ran=code_ran, code_changes=changes, other_code=other_code)
            change_facts(transaction, run_id, **changed)

    def add_job(self, run_id: str, name: str, report: RanWith) -> None:
        """Record a site's arguments, and the facts about its data."""
        with self._db.write() as transaction:
            facts = lock_facts(transaction, run_id)
            of_run = transaction.execute(select(run.c.recipe).where(run.c.id == run_id)).scalar_one().get("args", ())
            changes = facts_from_report(facts, name, report, of_run)
            if report.training_data and (day := _day_of_first_use(transaction, report.training_data)):
                changes["data_first_used"] = facts.get("data_first_used", {}) | {report.training_data: day}
            if report.test_rows:
                changes["test_rows"] = facts.get("test_rows", {}) | {name: report.test_rows}
            change_facts(transaction, run_id, **changes)

    def record_columns(self, run_id: str, recipe: Recipe) -> None:
        """Record what an analysis' sites now report about their columns, with the mappings of those that it uses."""
        used_columns = _used_columns(recipe)
        with self._db.read() as connection:
            recorded = connection.scalar(select(run.c.task_code).where(run.c.id == run_id)) or {}
            sites = connection.execute(select(client.c.id, client.c.info).where(client.c.id.in_(recipe.cohort.clients)))
            reports = {name: reported_columns(info, recipe.task) for name, info in sites}

        site_columns: dict[str, Any] = {}
        for name, report in reports.items():
            if report:
                mappings = {column: digest for column, digest in report.mappings.items() if column in used_columns}
                site_columns[name] = report.model_dump(mode="json") | {"mappings": mappings}

        if site_columns != recorded.get("site_columns", {}):
            with self._db.write() as transaction:
                change_facts(transaction, run_id, site_columns=site_columns)

    def add_test_only(self, run_id: str, name: str) -> None:
        """Leave a site out of the run's next training rounds."""
        with self._db.write() as transaction:
            names = transaction.scalar(select(run.c.test_only).where(run.c.id == run_id).with_for_update()) or ()
            transaction.execute(update(run).where(run.c.id == run_id).values(test_only=sorted({*names, name})))

    def add_lost_state(self, run_id: str, name: str, round_n: int) -> None:
        """Record that a site continues without the local state that it had after this round."""
        with self._db.write() as transaction:
            lost_state = lock_facts(transaction, run_id).get("lost_state", {})
            change_facts(transaction, run_id, lost_state=lost_state | {name: round_n})

    def add_names(self, run_id: str, name: str, found: FoundNames) -> bool:
        """Record the names in a site's data, instead of its earlier ones. Return whether they have ended the run.

        They do if the model would be wrong. All sites then report again when the run is resumed.
        """
        with self._db.write() as transaction:
            facts = lock_facts(transaction, run_id)
            sites_by_names = {names: sites - {name} for names, sites in _sites_by_names(facts).items()}
            sites_by_names.setdefault(found, set()).add(name)
            sites_by_names = {names: sites for names, sites in sites_by_names.items() if sites}

            why = why_sites_disagree(sites_by_names)
            groups = [
                {"found": names.model_dump(mode="json"), "sites": sorted(sites)}
                for names, sites in sites_by_names.items()
            ]
            change_facts(transaction, run_id, names=[] if why else groups)
            if why and transaction.scalar(select(run.c.state).where(run.c.id == run_id)) == "running":
                end_after_failure(transaction, run_id, why)
        return why is not None

    def add_omitted(self, run_id: str, name: str, omitted: Omitted) -> None:
        """Record how many examples a site has left out or cut, which replaces its earlier report for this run."""
        with self._db.write() as transaction:
            omitted_by_site = lock_facts(transaction, run_id).get("omitted", {})
            change_facts(transaction, run_id, omitted=omitted_by_site | {name: omitted.model_dump()})


def note_first_model(transaction: Transaction, run_id: str, *, is_from_code: bool, why_replaced: str) -> None:
    """Record where a new run's first model comes from, and why it or its seed replaces another, if it does."""
    change_facts(
        transaction,
        run_id,
        model_is_from_code=is_from_code,
        why_model_replaced=to_json(why_replaced),
    )


def note_other_seed(transaction: Transaction, run_id: str, why: str) -> None:
    change_facts(transaction, run_id, why_model_replaced=to_json(why))


def note_result(transaction: Transaction, run_id: str, version: int | None) -> None:
    change_facts(transaction, run_id, ends_with=version)


def task_fields(stored_facts: RunFacts | None) -> dict[str, Any]:
    """Return the fields of a `RunView` that come from the run's facts."""
    facts = stored_facts or RunFacts()
    run_code = facts.get("code", "")
    code_changes = _code_changes(facts)
    other_code = {site: code for site, code in facts.get("other_code", {}).items() if not code or code != run_code}
    other_code |= {change["site"]: change["code"] for change in code_changes if change["code"] != run_code}
    omitted = facts.get("omitted", {})
    return {
        "code": run_code,
        "other_code": other_code,
        "code_changes": code_changes,
        "without_offer": facts.get("without_offer", {}),
        "other_names": name_differences(_sites_by_names(facts)),
        "lost_state": facts.get("lost_state", {}),
        "left_out": {site: counts["left_out"] for site, counts in omitted.items() if counts["left_out"]},
        "cut": {site: counts["cut"] for site, counts in omitted.items() if counts["cut"]},
        "site_columns": facts.get("site_columns", {}),
        "model_is_random": facts.get("model_is_random", False),
        "why_model_replaced": facts.get("why_model_replaced", ""),
        "ends_with": facts.get("ends_with"),
        "model_is_from_code": facts.get("model_is_from_code", False),
        **argument_fields(facts),
    }


def _code_changes(facts: RunFacts) -> list[dict[str, Any]]:
    """Return what sites ran instead of the run's code. Without their reports, their polls stand in for all rounds."""
    if "code_changes" in facts:
        return facts["code_changes"]
    is_pinned = ":" not in facts.get("code", "")  # then, sites with other code were left out
    other_code = {} if is_pinned else facts.get("other_code", {})
    return [{"site": site, "round": 0, "code": code} for site, code in other_code.items() if code]


def _facts_from_polls(facts: RunFacts, comparison: _CodeComparison) -> RunFacts:
    """Return the changes of a run's facts. Polls never replace code that a site has run."""
    run_code = facts.get("code", "") if facts.get("code_ran") else comparison.run_code
    changes = RunFacts(code=run_code, other_code=facts.get("other_code", {}) | comparison.differing)
    if comparison.without_offer or "without_offer" in facts:
        changes["without_offer"] = {site: to_json(why) for site, why in comparison.without_offer.items()}
    return changes


def _used_columns(recipe: Recipe) -> set[str]:
    """Return the columns in an analysis' part of the dictionary; none if it is invalid, which the sites refuse."""
    try:
        return {*json.loads(str(recipe.strategy.options["dictionary"]))["columns"]}
    except LookupError, TypeError, ValueError:
        return set()


def _sites_by_names(facts: RunFacts) -> dict[FoundNames, set[str]]:
    return {FoundNames.model_validate(group["found"]): set(group["sites"]) for group in facts.get("names", ())}


class _CodeComparison(NamedTuple):
    """How the sites' task code compares with a run's."""

    run_code: str  # the hash that counts as the run's
    differing: dict[str, str]  # the hash of each site that has other code, including the unfit ones
    unfit: dict[str, str]  # the hash of each site that can't take part
    without_offer: dict[str, Reason]  # the sites that can't take part for a reason that concerns offers or arguments


def _online_candidates(recipe: Recipe, now: float) -> list[ColumnElement[bool]]:
    """Return the conditions for approved, online clients that the recipe's cohort allows."""
    conditions = [client.c.state == "active", client.c.expected_at > now]
    if recipe.cohort.clients:
        conditions.append(client.c.id.in_(recipe.cohort.clients))
    if recipe.cohort.hold_out:
        conditions.append(client.c.id.not_in(recipe.cohort.hold_out))
    return conditions


def _compare_code(
    connection: Connection, recipe: Recipe, candidates: list[ColumnElement[bool]], recorded_code: str
) -> _CodeComparison:
    """Compare the hash of the task's code at each candidate site with the run's.

    The run's hash is the one that its recipe pins, or else the one recorded earlier, or else the most common one. A
    site is unfit if it does not match a pinned hash.
    A site with an open task has no hash of its own. It needs an offer that it has accepted.
    """
    pinned_code = recipe.task_sha256  # may be a prefix; empty if the recipe pins none
    run_code = pinned_code or recorded_code
    # The hash that the agent reported. It is NULL if there is none, so the query skips such a site.
    site_code = client.c.info[("code", recipe.task)].as_string()
    query = select(client.c.id, site_code).where(*candidates, site_code != run_code)
    codes = {name: code for name, code in connection.execute(query)}
    open_sites = [name for name, code in codes.items() if code == OPEN]
    codes = {name: code for name, code in codes.items() if code != OPEN}
    has_kept_code = not pinned_code and evaluation_question(recipe.strategy)  # from before the task was opened
    without_offer = {} if has_kept_code else offer_waits(connection, pinned_code, open_sites)
    for other_offer in compared_offers(recipe.strategy):  # a site that has joined later lacks an old model's code
        without_offer = offer_waits(connection, other_offer, open_sites) | without_offer
    if codes and is_offer(connection, pinned_code):
        without_offer |= dict.fromkeys(codes, Why.OFFERS_CLOSED())
        codes = {}

    if not run_code:
        counts = Counter(sorted(codes.values()))  # sorted, so that a tie always has the same winner
        run_code = max(counts, key=counts.__getitem__, default="")

    unfit = {name: code for name, code in codes.items() if not code.startswith(pinned_code)}
    if recipe.args:
        for name, info in connection.execute(select(client.c.id, client.c.info).where(*candidates)):
            if recipe.task in info.get("tasks", ()) and (why := why_closed(info, recipe)):
                without_offer.setdefault(name, why)

    evaluation = evaluation_question(recipe.strategy)
    uses_kept_code = evaluation is not None and bool(evaluation.trainings)
    tolerated = (
        {} if pinned_code or uses_kept_code else {name: code for name, code in codes.items() if code != run_code}
    )
    return _CodeComparison(run_code=run_code, differing=tolerated | unfit, unfit=unfit, without_offer=without_offer)


def _day_of_first_use(transaction: Transaction, data_name: str) -> str:
    """Return the day on which the first run with this data started; "" if that run is unknown."""
    query = select(run.c.created_at).where(run.c.id == first_run_with(data_name))
    started_at = utc(transaction.scalar(query))
    return f"{started_at:%F}" if started_at else ""
