"""Any two concurrent writes of the store have the same result as in sequence, on SQLite and on PostgreSQL.

Each operation is held before its commit until another one waits for it or has finished. Then results and all rows must
be the same as in one of the two orders. Every writing method of the store must be in OPERATIONS.
"""

import inspect
import re
import threading
import time
from collections.abc import Callable
from functools import cache
from itertools import product
from operator import eq
from typing import Any, NamedTuple

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from sqlalchemy import delete, event, insert, select, text, update

from murmur.coordinator.core.first_model import Start
from murmur.coordinator.core.rounds import State
from murmur.coordinator.store import Store, tables
from murmur.coordinator.store.access.accounts import Identity
from murmur.coordinator.store.attempts import Key, Outcome
from murmur.coordinator.store.heartbeats import ClientSeen, Heartbeat, HeartbeatStore
from murmur.coordinator.store.preparations import Progress as Prepared
from murmur.coordinator.store.results import add_version
from murmur.coordinator.store.simulations import StoredVersion
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.catch_up import PastAssignment, SiteMemory
from murmur.protocol.data_names import Fingerprint, FoundNames
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.messages import AnswerKind, Progress
from murmur.protocol.offers import Offer, OfferAnswer
from murmur.protocol.omitted import Omitted
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.site_code import RanWith
from murmur.protocol.system.delivery import Webhook
from murmur.protocol.totals_answers import SignedAnswer
from murmur.protocol.views import PrivacyView
from murmur.protocol.views.accounts import Profile, SignInPolicy
from murmur.protocol.views.notifications import Subscription
from murmur.protocol.views.registry import Retention

from ...clients.scripted import A as ASSIGNMENT
from ..harness import World

pytestmark = pytest.mark.slow

PLAIN = parse_recipe({"name": "heart", "task": "t", "rounds": 3, "secure": {"on": False}, "cohort": {"min": 1}})
MASKED = parse_recipe({"name": "masked", "task": "t", "cohort": {"min": 3}})
READY, WORKING, KEYS, OPEN = (Key(run, 1, 1) for run in ("ready", "working", "keys", "open"))
MADE = Outcome(sha256="1" * 64, bytes=1, optimizer=None, metrics={}, facts={}, manifest="{}")
EPSILON = PrivacyView(value=1.0, delta=1e-5, unit="client", accountant="pld")
SIMULATED = StoredVersion(sha256="2" * 64, bytes=1, optimizer=None, contributors=["v"])
KEY_OF_A = Ed25519PrivateKey.from_private_bytes(bytes(32))
DAY_S = 86_400.0
TOKEN = "token" * 4
HOOK = Subscription(topics=("failed",), destination=Webhook(url="https://chat.example"), dashboard="")
HOOK_ID = sha256_hex(HOOK.model_dump_json(exclude={"destination": {"secret"}}).encode())[:16]


def prepare(store: Store) -> None:
    """Prepare a coordinator for which every operation below has an effect."""
    store.lease.take()
    for name in ("ada", "bob"):
        store.accounts.add(name, "admin", "phc", by="operator")
    store.credentials.grant("ada", "link", "link", lifetime_s=DAY_S)
    store.credentials.grant("bob", "api", TOKEN, lifetime_s=DAY_S)
    store.credentials.sign_in("ada", "adas", lifetime_s=DAY_S)
    store.second_factors.add("ada", "secret", 1, [], session="adas")
    for n, name in enumerate(("a", "b", "c", "late")):
        store.clients.invite(name, f"invited-{name}", by="ada", lifetime_s=DAY_S)
        public_key = KEY_OF_A.public_key().public_bytes_raw() if name == "a" else bytes([n]) * 32
        store.clients.enrol(name, f"invited-{name}", public_key, {})
        if name != "late":
            store.clients.decide(name, "active", by="ada")
    store.clients.invite("new", "invited-new", by="ada", lifetime_s=DAY_S)
    for run, recipe in (("ready", PLAIN), ("working", PLAIN), ("keys", MASKED), ("open", PLAIN), ("paused", PLAIN)):
        store.runs.start(run, recipe, sha256="0" * 64, size=1, by="ada")
    store.runs.start("new", PLAIN, sha256="", size=0, by="ada")
    store.runs.pause("paused", "paused by ada", by="ada")
    store.notifications.add(HOOK, by="ada")
    store.runs.start("ended", PLAIN, sha256="0" * 64, size=1, by="ada")
    store.runs.stop("ended", by="ada")
    with store.db.write() as t:
        for n in range(1, 5):
            add_version(
                t, {"run": "ended", "n": n, "sha256": "7" * 64, "bytes": 1, "contributors": [], "optimizer": "8" * 64}
            )
    store.deletion.set_rule(Retention(days=0), by="ada")
    store.rounds.choose(READY, {"a": 0}, State.COLLECTING, 0)
    store.rounds.move(READY, State.COLLECTING, State.AGGREGATING)
    store.rounds.choose(WORKING, {"a": 0, "b": 0}, State.COLLECTING, 0)
    store.assignments.hand_out("a", ())
    store.rounds.choose(KEYS, {"b": 0, "c": 0}, State.KEYS, 2)
    store.assignments.hand_out("c", ())
    store.simulations.start("simulated", PLAIN, {}, SIMULATED, by="ada")
    store.registry.promote("ready", 0, "production", by="ada")
    store.registry.promote("working", 0, "production", by="ada")


def accept(store: Store, digit: str) -> bool:
    given: dict[str, Any] = {"sha256": digit * 64, "size": 1, "weight": 1.0, "metrics": {}, "data": b"x"}
    return store.assignments.accept_update(WORKING.assignment("a"), 1, **given)


def progress(store: Store) -> object:
    said = Progress(phase="training", step=3, steps=9, bytes=0)
    refused = store.heartbeats.note([ClientSeen("a", {})], [Heartbeat("a", WORKING.assignment("a"), 1, said)])
    return list(map(repr, refused))


OFFER = Offer(task="t", reference="task.py:Task", files={"task.py": ""})
NAMES = FoundNames(columns=Fingerprint.of("columns", ["age", "sex"]))
NEW = Key("new", 0, 1)
FIRST = Start(recipe=PLAIN, sha256="0" * 64, bytes=1).as_outcome()
OPERATIONS: dict[str, Callable[[Store], object]] = {
    "accounts.add": lambda s: s.accounts.add("zoe", "admin", None, by="ada"),
    "accounts.set_role ada": lambda s: s.accounts.set_role("ada", "viewer", by="bob"),
    "accounts.set_role bob": lambda s: s.accounts.set_role("bob", "viewer", by="ada"),
    "accounts.set_password": lambda s: s.accounts.set_password("ada", "other", by="ada"),
    "accounts.remove ada": lambda s: s.accounts.remove("ada", by="bob"),
    "accounts.remove bob": lambda s: s.accounts.remove("bob", by="ada"),
    "credentials.grant": lambda s: s.credentials.grant("bob", "api", "child", lifetime_s=DAY_S, parent=TOKEN[:16]),
    "credentials.sign_in": lambda s: s.credentials.sign_in("bob", "session", lifetime_s=DAY_S),
    "accounts.sign_in": lambda s: s.accounts.sign_in(Identity("i", "s", "zoe", "admin", False), "new", lifetime_s=1),
    "second_factors.add": lambda s: s.second_factors.add("bob", "secret", 1, [], session=TOKEN[:16]),
    "second_factors.use": lambda s: s.second_factors.use("ada", "", lambda secret: 2, "10.0.0.1"),
    "second_factors.use elsewhere": lambda s: s.second_factors.use("ada", "", lambda secret: 2, "10.0.0.2"),
    "second_factors.complete": lambda s: s.second_factors.complete("adas", "verified", factor="app", lifetime_s=1),
    "second_factors.remove": lambda s: s.second_factors.remove("ada", by="bob"),
    "second_factors.set_policy": lambda s: s.second_factors.set_policy(SignInPolicy(second_factor=True), by="ada"),
    "storage.ensure_id": lambda s: s.storage.ensure_id().paired,
    "storage.mark_paired": lambda s: s.storage.mark_paired(),
    "storage.note_collection": lambda s: s.storage.note_collection(),
    "credentials.holder": lambda s: s.credentials.holder("api", TOKEN),
    "credentials.valid": lambda s: s.credentials.valid([TOKEN]),
    "credentials.withdraw": lambda s: s.credentials.withdraw(TOKEN[:16], by="bob"),
    "credentials.withdraw_tokens": lambda s: s.credentials.withdraw_tokens("bob", by="bob"),
    "credentials.redeem": lambda s: s.credentials.redeem("link", "first", lifetime_s=DAY_S),
    "credentials.redeem elsewhere": lambda s: s.credentials.redeem("link", "second", lifetime_s=DAY_S),
    "credentials.end": lambda s: s.credentials.end("link"),
    "credentials.replace": lambda s: s.credentials.replace(TOKEN, "successor"),
    "assignments.hand_out": lambda s: s.assignments.hand_out("b", (), poll=("process", 1)),
    "assignments.answer": lambda s: s.assignments.answer(KEYS.assignment("c"), 1, AnswerKind.ADVERT, "{}"),
    "assignments.answer otherwise": lambda s: s.assignments.answer(KEYS.assignment("c"), 1, AnswerKind.ADVERT, "[]"),
    "assignments.offer_upload": lambda s: s.assignments.offer_upload(WORKING.assignment("a"), 1, "3" * 64, 1),
    "assignments.accept_update": lambda s: accept(s, "3"),
    "assignments.accept_update of other bytes": lambda s: accept(s, "4"),
    "assignments.fail": lambda s: s.assignments.fail(WORKING.assignment("a"), 1, "no data"),
    "audit.failed_sign_ins": lambda s: s.audit.failed_sign_ins("10.0.0.1", 3, ["ada"]),
    "clients.invite": lambda s: s.clients.invite("later", "invited-later", by="ada", lifetime_s=DAY_S),
    "clients.withdraw": lambda s: s.clients.withdraw("new", by="ada"),
    "clients.enrol": lambda s: s.clients.enrol("new", "invited-new", b"n" * 32, {}),
    "clients.enrol another key": lambda s: s.clients.enrol("new", "invited-new", b"m" * 32, {}),
    "clients.decide approve": lambda s: s.clients.decide("late", "active", by="ada"),
    "clients.decide reject": lambda s: s.clients.decide("late", "revoked", by="bob"),
    "clients.decide revoke": lambda s: s.clients.decide("a", "revoked", by="bob"),
    "clients.note_other_protocol": lambda s: s.clients.note_other_protocol("a", 1),
    "clients.use_nonce": lambda s: s.clients.use_nonce("a", "nonce", lifetime_s=DAY_S),
    "clients.issue_token": lambda s: s.clients.issue_token("a", "bearer", lifetime_s=DAY_S),
    "deletion.prune": lambda s: s.deletion.prune("ended", every=0, by="ada"),
    "deletion.delete": lambda s: s.deletion.delete("ended", by="ada"),
    "deletion.delete_version": lambda s: s.deletion.delete_version("ended", 0, by="ada"),
    "deletion.set_rule": lambda s: s.deletion.set_rule(Retention(every=1), by="ada"),
    "deletion.remove_rule": lambda s: s.deletion.remove_rule(None, by="ada"),
    "deletion.apply_rules": lambda s: s.deletion.apply_rules(),
    "deletion.expire_states": lambda s: s.deletion.expire_states(0.0),
    "tallies.add_ended": lambda s: s.tallies.add_ended(),
    "events.sink": lambda s: s.events.sink("0-csv", "away"),
    "ledger.report": lambda s: s.ledger.report("ready", EPSILON),
    "registry.promote": lambda s: s.registry.promote("open", 0, "production", by="ada"),
    "registry.promote another": lambda s: s.registry.promote("ready", 0, "production", by="bob"),
    "registry.rollback": lambda s: s.registry.rollback("heart", "production", by="ada"),
    "registry.remove": lambda s: s.registry.remove("heart", "production", by="ada"),
    "registry.undo": lambda s: s.registry.undo("heart", "production", by="ada", seen=3),
    "rounds.resume": lambda s: s.rounds.resume(),
    "rounds.explain": lambda s: s.rounds.explain(OPEN, "1 client is online"),
    "rounds.choose": lambda s: s.rounds.choose(OPEN, {"a": 0}, State.COLLECTING, 0),
    "rounds.move": lambda s: s.rounds.move(WORKING, State.COLLECTING, State.AGGREGATING),
    "rounds.drop": lambda s: s.rounds.drop(WORKING, ["a"], "silent"),
    "rounds.leave_behind": lambda s: s.rounds.leave_behind(WORKING, ["a"]),
    "rounds.drop_group": lambda s: s.rounds.drop_group(WORKING, 0, "too few"),
    "rounds.fail": lambda s: s.rounds.fail(WORKING, State.COLLECTING, "too few", retry=True),
    "rounds.shorten_run": lambda s: s.rounds.shorten_run(WORKING, State.COLLECTING, PLAIN, "why"),
    "rounds.skip_final_evaluation": lambda s: s.rounds.skip_final_evaluation(OPEN, "refused"),
    "rounds.publish": lambda s: s.rounds.publish(READY, "0" * 64, ["a"], MADE),
    "rounds.store_progress": lambda s: s.rounds.store_progress(NEW, Prepared(compares=True), ["A note."]),
    "rounds.conclude_preparing": lambda s: s.rounds.conclude_preparing(READY, Prepared(compares=True)),
    "rounds.start_run_of_values": lambda s: s.rounds.start_run_of_values(NEW, Prepared(), "new.1", FIRST),
    "rounds.begin_with": lambda s: s.rounds.begin_with(NEW, FIRST),
    "rounds.begin_after_count": lambda s: s.rounds.begin_after_count(NEW, PLAIN),
    "rounds.replace_seed": lambda s: s.rounds.replace_seed(NEW, State.SELECTING, 1, "why"),
    "turns.give": lambda s: s.turns.give("open", instead_of=["working"]),
    "turns.revoke": lambda s: s.turns.revoke("working"),
    "runs.start": lambda s: s.runs.start("later", PLAIN, sha256="0" * 64, size=1, by="ada"),
    "runs.complete_recipe": lambda s: s.runs.complete_recipe("new", PLAIN, Provenance(), by="north"),
    "runs.stop ready": lambda s: s.runs.stop("ready", by="ada"),
    "runs.stop working": lambda s: s.runs.stop("working", by="ada"),
    "runs.describe": lambda s: s.runs.describe("working", "why", ["tag"], by="ada"),
    "clients.describe": lambda s: s.clients.describe("new", Profile(contact="Dr. Roux"), by="ada"),
    "events.dismiss_alerts": lambda s: s.events.dismiss_alerts(by="ada"),
    "notifications.log_absences": lambda s: s.notifications.log_absences(),
    "notifications.add": lambda s: s.notifications.add(HOOK, by="ada"),
    "notifications.record": lambda s: s.notifications.record(HOOK_ID, after=3),
    "notifications.remove": lambda s: s.notifications.remove(HOOK_ID, by="ada"),
    "runs.pause": lambda s: s.runs.pause("working", "disk full"),
    "runs.resume": lambda s: s.runs.resume("paused", by="ada"),
    "reopening.reopen": lambda s: s.reopening.reopen("ended", PLAIN, by="ada"),
    "run_sites.review": lambda s: s.run_sites.review("open", PLAIN.model_copy(update={"task_sha256": "a" * 12})),
    "run_sites.record_columns": lambda s: s.run_sites.record_columns("open", PLAIN),
    "run_sites.add_test_only": lambda s: s.run_sites.add_test_only("open", "a"),
    "totals_answers.add": lambda s: s.totals_answers.add("a", SignedAnswer.sign("a", "yes", 1, KEY_OF_A)),
    "baselines.add": lambda s: s.baselines.add(
        "open", BaselineValues(metric="loss", people=9, by_site={}, alone=2.0, federated=1.0)
    ),
    "offers.add": lambda s: s.offers.add(OFFER, by="ada"),
    "offers.answer": lambda s: s.offers.answer(OFFER.sha256, "a", OfferAnswer(state="ready")),
    "run_sites.add_code": lambda s: s.run_sites.add_code("open", "a", 1, "a" * 64 + ":Task"),
    "run_sites.add_job": lambda s: s.run_sites.add_job("open", "a", RanWith(arguments={"lr": 0.1})),
    "run_sites.add_omitted": lambda s: s.run_sites.add_omitted("open", "a", Omitted(cut=10)),
    "run_sites.add_names a": lambda s: s.run_sites.add_names("open", "a", NAMES),
    "run_sites.add_names b": lambda s: s.run_sites.add_names("open", "b", NAMES),
    "sites.report": lambda s: s.sites.report("a", Availability(site=Wait(code="stopped"))),
    "script_outputs.ask": lambda s: s.script_outputs.ask("open", "a", by="ada"),
    "script_outputs.add": lambda s: s.script_outputs.add("open", "a", "epoch 1"),
    "site_errors.add": lambda s: s.site_errors.add(WORKING.assignment("a"), "KeyError"),
    "run_sites.add_lost_state": lambda s: s.run_sites.add_lost_state("open", "a", 1),
    "site_memories.keep_refusals": lambda s: s.site_memories.keep_refusals("a", Availability(), 1),
    "site_memories.take_back": lambda s: s.site_memories.take_back("a", PastAssignment(assignment=ASSIGNMENT)),
    "restores.record": lambda s: s.restores.record(),
    "restores.compare": lambda s: s.restores.compare("a", SiteMemory()),
    "sites.suspend": lambda s: s.sites.suspend("a", True, by="ada"),
    "heartbeats.note": progress,
    "studies.publish": lambda s: s.studies.publish("heart", "5" * 64, {}, by="ada"),
    "studies.publish another": lambda s: s.studies.publish("heart", "6" * 64, {}, by="bob"),
    "studies.release": lambda s: s.studies.release("heart", ["a", "b", "c"], by="ada"),
    "simulations.start": lambda s: s.simulations.start("other", PLAIN, {}, SIMULATED, by="ada"),
    "simulations.resume": lambda s: s.simulations.resume("simulated", by="ada"),
    "simulations.commit": lambda s: s.simulations.commit(Key("simulated", 1, 1), 1, SIMULATED, {}, {}, facts={}),
    "simulations.shorten_run": lambda s: s.simulations.shorten_run(Key("simulated", 1, 1), 1, PLAIN, "why"),
    "simulations.finish": lambda s: s.simulations.finish(Key("simulated", 1, 1), 1, {}),
    "simulations.interrupt": lambda s: s.simulations.interrupt("simulated", 1, "Ctrl-C", by="ada"),
    "simulations.fail": lambda s: s.simulations.fail("simulated", 1, "no data"),
}
ELSEWHERE = {"lease.take", "lease.give_back"}  # tested in tests/coordinator/core/test_groups.py and tests/faults
EVERYWHERE = {"event", "audit"}  # every write appends to them
CHANGE = "INSERT INTO|UPDATE|DELETE FROM"
ALL = [table for table in tables.metadata.sorted_tables if table.name != "lease"]

Rows = dict[str, dict[tuple[Any, ...], dict[str, Any]]]  # by table and primary key


def test_every_method_that_writes_is_among_the_operations(world: World):
    writing = {
        f"{part}.{name}"
        for part, found in vars(world.store).items()
        for name, method in inspect.getmembers(found, inspect.ismethod)
        if part != "db" and not name.startswith("_") and re.search(r"\._?(write|note_use)\(", inspect.getsource(method))
    }
    assert writing - ELSEWHERE == {name.split()[0] for name in OPERATIONS}


def result(work: Callable[[Store], object], store: Store) -> str:
    try:
        return repr(work(store))
    except Exception as error:
        return f"{type(error).__name__}: {error}"


class Ended(NamedTuple):
    """The results or exceptions of two operations, and all rows afterwards."""

    results: tuple[str, ...]
    rows: list[dict[str, Any]]


class Races:
    """A prepared store that is reset after each pair of operations."""

    def __init__(self, store: Store) -> None:
        self.store = store
        prepare(store)
        self.before = self._read({table.name for table in ALL})
        self.now = dict(self.before)
        self.said: list[str] = []  # statements since the last reset
        event.listen(store.db.engine, "before_cursor_execute", lambda *given: self.said.append(given[2]))
        self.uses = {name: self._tables(name) for name in OPERATIONS}
        self.in_turn = cache(self.in_turn)

    def meet(self, first: str, second: str) -> bool:
        """Whether one operation changes a table that the other uses."""
        (reads, changes), (reads_too, changes_too) = self.uses[first], self.uses[second]
        return bool(changes & (reads_too | changes_too) or changes_too & reads)

    def in_turn(self, first: str, second: str) -> Ended:
        """The result of running the operations in sequence."""
        self._reset()
        return self._ended(*(result(OPERATIONS[name], self.store) for name in (first, second)))

    def at_once(self, *names: str) -> Ended:
        """The result of concurrent operations. The first is held before its commit until the second waits or ends."""
        self._reset()
        results = ["", ""]
        held, released = threading.Event(), threading.Event()

        def hold(point: str) -> None:
            if point == "before commit" and threading.current_thread() is threads[0]:
                held.set()
                released.wait(60)

        def run(n: int) -> None:
            results[n] = result(OPERATIONS[names[n]], self.store)
            held.set()

        threads = [threading.Thread(target=run, args=(n,)) for n in (0, 1)]
        self.store.db.failpoint = hold
        threads[0].start()
        held.wait(60)
        threads[1].start()
        while threads[1].is_alive() and not self._one_waits():
            time.sleep(0.001)
        released.set()
        for thread in threads:
            thread.join()
        self.store.db.failpoint = lambda name: None
        return self._ended(*results)

    def _one_waits(self) -> bool:
        if not self.store.db.shared:
            time.sleep(0.005)  # SQLite allows only one writer, so the second one waits in any case
            return True
        waits = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        with self.store.db.read() as c:
            return c.scalar(text(waits)) is not None

    def _tables(self, name: str) -> tuple[set[str], set[str]]:
        """The tables that an operation reads, and those that it changes."""
        self._reset()
        self._ended(result(OPERATIONS[name], self.store))
        return self._named("FROM|JOIN") - EVERYWHERE, self._named(CHANGE) - EVERYWHERE

    def _named(self, words: str) -> set[str]:
        """The tables that follow these keywords in the statements since the last reset."""
        return {table for said in self.said for table in re.findall(rf'\b(?:{words}) "?(\w+)', said)}

    def _read(self, names: set[str]) -> Rows:
        with self.store.db.read() as c:
            return {
                table.name: {
                    tuple(row[column.name] for column in table.primary_key): dict(row)
                    for row in c.execute(select(table).order_by(*table.primary_key)).mappings()
                }
                for table in ALL
                if table.name in names
            }

    def _ended(self, *results: str) -> Ended:
        with self.store.db.write():
            pass  # SQLite's commit includes it
        self.now |= self._read(self._named(CHANGE))
        rows = [row | {"table": name} for name, found in self.now.items() for row in found.values()]
        for row in rows:
            if row["table"] in ("event", "account"):
                del row["id"]  # PostgreSQL's event ids have gaps, and accounts have random ids
        return Ended(results, rows)

    def _reset(self) -> None:
        """Undo the changes of the last operations."""
        with self.store.db.write() as t:
            for table in reversed(ALL):
                for key in self.now[table.name].keys() - self.before[table.name].keys():
                    t.execute(delete(table).where(*map(eq, table.primary_key, key, strict=True)))
            for table in ALL:
                for key, row in self.before[table.name].items():
                    now = self.now[table.name].get(key)
                    if now is None:
                        t.execute(insert(table), row)
                    elif now != row:
                        t.execute(update(table).where(*map(eq, table.primary_key, key, strict=True)), row)
        self.now = dict(self.before)
        self.store.heartbeats = HeartbeatStore(self.store.db)  # it caches the events that it wrote
        self.said.clear()


@pytest.fixture
def races(world: World) -> Races:
    return Races(world.store)


PARTS = sorted({name.split(".")[0] for name in OPERATIONS})
WENT_WRONG = [  # before PostgreSQL's transactions used a lock
    ("rounds.publish", "runs.stop ready"),
    ("rounds.drop", "assignments.accept_update"),
    ("clients.decide approve", "clients.decide revoke"),
    ("credentials.redeem", "credentials.redeem elsewhere"),
    ("accounts.set_role ada", "accounts.set_role bob"),
]


@pytest.mark.matrix(at_most=1)
def test_each_write_beside_itself_and_the_known_races_end_as_in_sequence(races: Races):
    check(races, [*((name, name) for name in OPERATIONS), *WENT_WRONG, *((b, a) for a, b in WENT_WRONG)])


@pytest.mark.release
@pytest.mark.parametrize("part", PARTS)
def test_two_writes_at_once_end_as_if_one_had_followed_the_other(races: Races, part: str):
    check(races, [pair for pair in product(OPERATIONS, repeat=2) if pair[1].startswith(f"{part}.")])


def check(races: Races, pairs: list[tuple[str, str]]) -> None:
    wrong: list[str] = []
    for first, second in pairs:
        if not races.meet(first, second):
            continue
        ended = races.at_once(first, second)
        after = races.in_turn(second, first)
        if ended not in (races.in_turn(first, second), after._replace(results=after.results[::-1])):
            wrong.append(f"{first}: {ended.results[0][:200]}; {second}: {ended.results[1][:200]}")
    assert not wrong, "\n".join(wrong)
