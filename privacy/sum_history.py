"""The sums that a site has helped to unmask, and which further ones it refuses.

Masks hide a site's part of a sum. But two sums that are nearly the same can be subtracted, which reveals what is in
only one of them (a differencing attack). So a site remembers each sum, and applies one rule: between two sums of the
same statistic, or of the same updates, each of these is unchanged or differs by a whole group.

    Sites     by at least `min_clients`, as `subtraction` decides
    Weights   not at all, because a setting may change the weight of just one site: see `site_weights`
    States    not at all: a repeated training starts from the same local state
    Rows      of a statistic, by at least `min_people`: see `own_parts`. For trainings, see `row_changes`.

Updates are the same if they belong to one round, or come from the same model and seed. A *strict* site, which has
`policy.require_waiting`, compares all sums from the same model, because their updates are similar.

The coordinator applies the same checks to its records, to foresee refusals. It knows nothing about the rows.

    Kind of run   The earlier sums that count              Rule in `subtraction`
    training      first rounds with the same updates       exact
    statistic     those of the same task and algorithm     exact
    evaluation    those of the same task                   strict
    analysis      those of the same study                  strict

The sites of a later round are compared by the coordinator. Only it knows whether a restore has lost that round, after
which the others must be able to continue from its model. Weights are compared in all rounds.

Evaluations and analyses have fixed weights, and compare their rows in their own algorithms. A site's signed answer
about its totals makes an exception for evaluations and shared values, whose sums contain no update.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, assert_never

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.evaluation.question import evaluation_question
from murmur.protocol.messages import Assignment, LateUpdate
from murmur.protocol.reasons import Why
from murmur.protocol.refusals import REASONS, refusal
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.shared_values import BY_COLUMN, sums_by_column
from murmur.protocol.studies import MIN_PEOPLE, MIN_SITES
from murmur.protocol.totals_answers import Answers, known_to_coordinator, known_to_readers

from .own_parts import OwnParts, entries_of_part
from .subtraction import revealed

SUMMED_BEFORE = "summed_before"  # the reason of a refusal because of other sites
MAX_NAMED_CLIENTS = 200  # a larger first round is not remembered by its clients' names; dropouts blur such sums anyway


def entries_of_sum(
    assignment: Assignment, clients: Iterable[str], rows: RowSketch | None = None, state_round: int | None = None
) -> dict[str, Any]:
    """Return what a site remembers of a sum over these clients, as JSON for `SumHistory.add`.

    `rows` are the site's own, and `state_round` is as for `SumHistory.check_state`.
    """
    if assignment.only_ends:
        return {"summed": {}, "computed": {}}

    names = sorted(clients)
    cohort_digest = _cohort_digest(update_names(names, assignment.late))
    entries: dict[str, Any] = {
        "summed": {_round_key(assignment): cohort_digest},
        "computed": {assignment.computation_sha256(): cohort_digest},
    }

    if state_round is not None:
        entries["state_rounds"] = {_state_key(assignment): state_round}

    # Statistics and first rounds are also remembered by name, to count the clients by which sums differ.
    keys = [_statistic_key(assignment)]
    if len(names) <= MAX_NAMED_CLIENTS:
        keys += [_first_round_key(assignment, is_strict=is_strict) for is_strict in (False, True)]
    names = contributors(assignment, names)
    if any(keys) and names:
        entries["statistics"] = {key: [names] for key in keys if key}
    return entries | entries_of_part(assignment, rows)


def contributors(assignment: Assignment, clients: Collection[str]) -> list[str]:
    """Return the sorted clients whose data is in a sum. The external sites of an evaluation add nothing to it."""
    evaluation = evaluation_question(assignment.custom)
    return evaluation.pooled(clients) if evaluation else sorted(clients)


class SumHistory:
    """One site's earlier sums, in memory. All tables have their oldest entries first.

    Attributes:
        summed: The digest of each sum's clients, by `_round_key`.
        computed: The same by `Assignment.computation_sha256`.
        state_rounds: The round whose local state a training started from, by `_state_key`.
        statistics: The names of the clients in each sum, by `_statistic_key` or `_first_round_key`.
        own_parts: The site's weights and rows.
    """

    def __init__(
        self,
        min_clients: int = MIN_SITES,
        totals_agreed: Iterable[str] = (),
        min_people: int = MIN_PEOPLE,
        *,
        is_strict: bool = False,
    ) -> None:
        self.require(min_clients, totals_agreed, min_people, is_strict=is_strict)
        self.summed: dict[str, str] = {}
        self.computed: dict[str, str] = {}
        self.state_rounds: dict[str, int] = {}
        self.statistics: dict[str, list[list[str]]] = {}
        self.own_parts = OwnParts()

    def require(
        self, min_clients: int, totals_agreed: Iterable[str], min_people: int = MIN_PEOPLE, *, is_strict: bool = False
    ) -> None:
        """Apply these settings of the site's policy."""
        self._is_strict = is_strict
        self._min_clients = max(min_clients, MIN_SITES)
        self._totals_agreed = {*totals_agreed}
        self._min_people = min_people

    def add(self, entries: Mapping[str, Any]) -> None:
        """Add the entries of one sum or of many. Adding an entry twice has no effect."""
        self.summed |= {key: _cohort_digest(clients) for key, clients in dict(entries.get("summed", {})).items()}
        self.computed |= {key: _cohort_digest(clients) for key, clients in dict(entries.get("computed", {})).items()}
        self.state_rounds |= entries.get("state_rounds", {})
        for key, cohorts in dict(entries.get("statistics", {})).items():
            known_cohorts = self.statistics.setdefault(key, [])
            known_cohorts += [names for names in cohorts if names not in known_cohorts]
        self.own_parts.add(entries)

    def as_entries(self) -> dict[str, Any]:
        """Return everything as JSON for `add`."""
        cohorts = {"summed": self.summed, "computed": self.computed, "statistics": self.statistics}
        return cohorts | {"state_rounds": self.state_rounds} | self.own_parts.as_entries()

    def check(self, assignment: Assignment, clients: Iterable[str], answers: Answers | None = None) -> None:
        """Raise PrivacyRefusal if the site helped to unmask a sum of the same update with other clients or weights.

        Training is reproducible, so a second attempt at a round, or a second run with the same recipe and model, has
        the same updates. The difference between a cohort's sum and the sum without one client would be that client's
        update. A client that was selected late may be in a second sum that others unmask, but no combination of such
        sums reveals one update: the t honest clients that unmasked a sum unmask no other, so there are more of them to
        cancel than there are places in sums unmasked by others (2t > n).

        Args:
            assignment: The site's part of the round.
            clients: The clients in the sum.
            answers: The sites' verified answers about their totals.
        """
        if assignment.only_ends:
            return

        names = [*clients]
        self._check_same_update(assignment, _cohort_digest(update_names(names, assignment.late)))
        self._check_statistic(assignment, names, answers or {})
        self._check_first_round(assignment, names)
        self.own_parts.check_weights(assignment, rows=None, is_strict=self._is_strict)

    def check_rows(self, assignment: Assignment, rows: RowSketch) -> None:
        """Raise PrivacyRefusal for what only this site's data shows: another weight, or a statistic's rows."""
        self.own_parts.check_weights(assignment, rows, is_strict=self._is_strict)
        if not assignment.trains_model and not sums_by_column(assignment.custom):  # new columns have no earlier sum
            self.own_parts.check_rows(assignment, rows, self._min_people)

    def check_state(self, assignment: Assignment, state_round: int) -> None:
        """Raise PrivacyRefusal if the same training was in a sum, and started from another local state.

        A restored coordinator repeats round 7. One site has lost Adam's moments of round 6, and the others repeat their
        updates. The difference of the two sums would be that site's.

        Args:
            assignment: The site's part of the round.
            state_round: The round whose local state the training has started from; 0 without one.
        """
        if self.state_rounds.get(_state_key(assignment), state_round) != state_round:
            raise refusal("other_state", REASONS["other_state"])

    def has_summed(self, assignment: Assignment) -> bool:
        """Return whether the site has helped to unmask any sum with this update."""
        return _round_key(assignment) in self.summed or assignment.computation_sha256() in self.computed

    def has_whole_sum(self, assignment: Assignment) -> bool:
        """Return whether the site has summed this statistic of the task before, and not by column."""
        return _statistic_key(assignment).removesuffix(BY_COLUMN) in self.statistics

    def _check_same_update(self, assignment: Assignment, cohort_digest: str) -> None:
        """Raise PrivacyRefusal if the same update of this client was in a sum over any other set of clients.

        An update is the same if it belongs to the same round, or results from the same computation in any run.
        """
        same_round = self.summed.get(_round_key(assignment))
        same_computation = None
        if not _statistic_key(assignment):  # statistics may be repeated with other clients: see `_check_statistic`
            same_computation = self.computed.get(assignment.computation_sha256())
        same_in_old_format = self.computed.get(_old_computation_key(assignment))

        for earlier_digest, description in (
            (same_round, Why.UPDATE_OF_ROUND(n=assignment.round)),
            (same_computation, Why.SAME_COMPUTATION()),
            (same_in_old_format, Why.UPDATE_TO_MODEL()),
        ):
            if earlier_digest is not None and earlier_digest != cohort_digest:
                earlier_size = earlier_digest.partition(" ")[0]  # a digest starts with the number of clients
                raise PrivacyRefusal(SUMMED_BEFORE, Why.SUMMED_BEFORE(what=description, n=earlier_size))

    def _check_statistic(self, assignment: Assignment, clients: Iterable[str], answers: Answers) -> None:
        """Raise PrivacyRefusal if the difference to an earlier sum of the same algorithm would contain too few clients.

        What a site computes from its data alone does not depend on the seed, so two such sums differ exactly by the
        clients that are in only one of them.
        """
        match assignment.run_kind:
            case RunKind.ANALYSIS:
                self._check_study(assignment.task, clients)
            case RunKind.EVALUATION if evaluation := evaluation_question(assignment.custom):
                self._check_evaluation(_statistic_key(assignment), evaluation.pooled([*clients]), answers)
            case RunKind.SHARED:
                self._check_shared_values(assignment, clients, answers)
            case RunKind.TRAINING | RunKind.SCANS | RunKind.EVALUATION:
                self._check_differing_clients(assignment, clients, _statistic_key(assignment))
            case _:
                assert_never(assignment.run_kind)

    def _check_shared_values(self, assignment: Assignment, clients: Iterable[str], answers: Answers) -> None:
        """Check them like any statistic, unless the site sums only new columns. Those count for later whole sums."""
        if sums_by_column(assignment.custom):
            return
        agreed = known_to_readers(answers, self._totals_agreed)
        key = _statistic_key(assignment)
        for earlier_key in (key, key + BY_COLUMN):
            self._check_differing_clients(assignment, clients, earlier_key, agreed)

    def _check_differing_clients(
        self, assignment: Assignment, clients: Iterable[str], key: str, agreed: Collection[str] = ()
    ) -> None:
        """Raise PrivacyRefusal if this sum and earlier ones of the same statistic would reveal too few clients."""
        min_clients = assignment.secure.min_clients if assignment.secure else 2
        earlier_cohorts = self.statistics.get(key, ())
        if sites := revealed(earlier_cohorts, [[*clients]], min_sites=min_clients, agreed=agreed):
            raise PrivacyRefusal(SUMMED_BEFORE, why_statistic_reveals(sites, min_clients))

    def _check_first_round(self, assignment: Assignment, clients: Iterable[str]) -> None:
        """Raise PrivacyRefusal if earlier first rounds with the same updates differ by too few clients.

        Only the policy's `totals_agreed` makes an exception, and no site's own answer.
        """
        earlier_cohorts = self.statistics.get(_first_round_key(assignment, is_strict=self._is_strict), ())
        if sites := revealed(earlier_cohorts, [[*clients]], min_sites=self._min_clients, agreed=self._totals_agreed):
            remedy = "a new first model" if self._is_strict else "another seed"
            raise PrivacyRefusal(
                SUMMED_BEFORE,
                f"an earlier run from this first model differs only by {', '.join(sorted(sites))}, so subtraction "
                f"would reveal their updates: use the same sites or {remedy}",
            )

    def _check_evaluation(self, key: str, pooled: list[str], answers: Answers) -> None:
        """Raise PrivacyRefusal if an evaluation, alone or with earlier ones, would reveal a group of too few sites.

        All evaluations of a task are checked together, because every model is measured on the same test data. Sites
        that have agreed to reveal their totals may be isolated by subtraction.

        Args:
            key: Identifies the task's evaluations in the journal.
            pooled: The sorted names of the sites in the sum. External sites add nothing to it, and are left out.
            answers: The sites' verified answers about their totals.
        """
        if 0 < len(pooled) < self._min_clients:
            raise PrivacyRefusal("policy_min_clients", Why.SUM_TOO_SMALL(n=len(pooled), asked=self._min_clients))

        earlier_cohorts = self.statistics.get(key, [])
        agreed = known_to_coordinator(answers, self._totals_agreed)
        if sites := revealed(earlier_cohorts, [pooled], min_sites=self._min_clients, agreed=agreed, strict=True):
            raise PrivacyRefusal(
                SUMMED_BEFORE,
                f"subtracting this task's earlier evaluations would reveal {', '.join(sorted(sites))}: pool the "
                f"same sites as before ({', '.join(earlier_cohorts[-1])}) and name others with --external, or ask "
                "the revealed sites to run `murmur client totals coordinator`",
            )

    def _check_study(self, study: str, clients: Iterable[str]) -> None:
        """Raise PrivacyRefusal if this sum and the study's earlier ones could isolate a group of too few sites.

        All analyses of a study are checked together, because statistics and regressions sum the same columns.
        """
        earlier_cohorts: list[list[str]] = []
        for key, cohorts in self.statistics.items():
            if key.startswith(f"{study}/"):
                earlier_cohorts += cohorts

        if not earlier_cohorts:
            return
        if sites := revealed(earlier_cohorts, [[*clients]], min_sites=self._min_clients, strict=True):
            raise PrivacyRefusal(
                SUMMED_BEFORE,
                f"subtracting this study's earlier sums would reveal those of {', '.join(sorted(sites))}: sites can "
                f"only join or leave in groups of {self._min_clients} or more",
            )


def why_statistic_reveals(sites: Collection[str], min_clients: int) -> str:
    """Return why a statistic must not be summed, if subtraction would reveal these sites."""
    return (
        f"subtracting this algorithm's earlier sums would reveal the values of {', '.join(sorted(sites))}: ask the "
        f"same clients as before, or {min_clients} that have not taken part"
    )


def update_names(clients: Iterable[str], late_updates: Mapping[str, LateUpdate]) -> list[str]:
    """Return a name for each update in a sum. A late one is not its client's usual update, and has a longer name."""
    names: list[str] = []
    for client in clients:
        late = late_updates.get(client)
        names.append(f"{client} {late.age} {late.computation}" if late else client)
    return names


def client_of(update_name: str) -> str:
    """Return the client of one of the `update_names`."""
    return update_name.partition(" ")[0]


def late_updates_in(names: Iterable[str]) -> dict[str, LateUpdate]:
    """Return the late updates among these `update_names`, by client."""
    late_names = (name.split(" ") for name in names if " " in name)
    return {client: LateUpdate(age=int(age), computation=computation) for client, age, computation in late_names}


def _round_key(assignment: Assignment) -> str:
    """Return the key of an update by its round, even if another attempt has another model or other settings."""
    return f"{assignment.run}/{assignment.round}/{assignment.kind}"


def _state_key(assignment: Assignment) -> str:
    """Return the key of a training in one round of any run. In another round, all sites have other states."""
    return f"{assignment.computation_sha256()}/{assignment.round}"


def _statistic_key(assignment: Assignment) -> str:
    """Return the key of an algorithm that computes only from this site's data, for any model and seed; else ""."""
    custom = assignment.custom
    if custom is None or not custom.is_statistic:
        return ""
    return f"{assignment.task}/{custom.sha256}{BY_COLUMN if sums_by_column(custom) else ''}"


def _first_round_key(assignment: Assignment, *, is_strict: bool) -> str:
    """Return the key of a task's masked first rounds with one model and seed, or any seed; "" for other rounds."""
    if not assignment.secure or assignment.round != 1 or _statistic_key(assignment):
        return ""
    of_model = f"first model/{assignment.task}/{assignment.model}"
    return of_model if is_strict else f"{of_model}/{assignment.seed}"


def _old_computation_key(assignment: Assignment) -> str:
    """Return the key of a computation as the journals of earlier releases have it, with all settings of the run."""
    computation = [assignment.task, assignment.kind, assignment.model, assignment.settings_sha256()]
    return sha256_hex(canonical_json(computation))


def _cohort_digest(clients: Iterable[str] | str) -> str:
    """Return a set of clients in constant space: their number, a space, and a hash of their names.

    A string is already such a digest, and is returned as it is.
    """
    if isinstance(clients, str):
        return clients
    names = sorted(clients)
    return f"{len(names)} {sha256_hex(canonical_json(names))}"
