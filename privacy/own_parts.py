"""A site's own part in its earlier sums: how it was weighted, and which rows it had. `sum_history` has the rule."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.reasons import Why
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.shared_values import sums_by_column

from .site_weights import SiteWeights

# The reasons of these refusals.
OTHER_WEIGHTS = "other_weights"
CHANGED_ROWS = "changed_rows"


class SumFacts(NamedTuple):
    """What a site remembers of a sum from a model, or of a statistic. The journal stores it as a list.

    Attributes:
        round: 0 for a statistic, whose rounds are alike.
        rows: The key of the site's rows in `OwnParts.sketches`; empty if they are unknown.
        seed: None for a statistic, and in the entries of earlier releases.
        by_column: Whether only new columns were summed, so that the others have not had these rows.
    """

    task: str
    run: str
    round: int
    weights: SiteWeights
    rows: str
    seed: int | None = None
    by_column: bool = False

    @staticmethod
    def from_json(fields: Iterable[Any]) -> SumFacts:
        task, run, round_n, weights, *rows_and_seed = fields
        return SumFacts(task, run, round_n, SiteWeights(*weights), *rows_and_seed)


def compares_weights_and_rows(assignment: Assignment) -> bool:
    """Return whether the journal compares more than the sites of this assignment's sum."""
    has_own_rules = assignment.run_kind in (RunKind.ANALYSIS, RunKind.EVALUATION)
    return assignment.secure is not None and assignment.kind is Kind.TRAIN and not has_own_rules


def entries_of_part(assignment: Assignment, rows: RowSketch | None) -> dict[str, Any]:
    """Return what a site remembers of its part in a sum, as JSON for `OwnParts.add`."""
    subject = _subject_of(assignment)
    if not subject:
        return {}

    is_training = assignment.trains_model
    facts = SumFacts(
        task=assignment.task,
        run=assignment.run,
        round=assignment.round if is_training else 0,
        weights=SiteWeights.of(assignment),
        rows=sha256_hex(rows.model_dump_json().encode())[:32] if rows else "",
        seed=assignment.seed if is_training else None,
        by_column=sums_by_column(assignment.custom),
    )
    entries: dict[str, Any] = {"from_model" if is_training else "of_statistic": {subject: [facts]}}
    if rows:
        entries["sketches"] = {facts.rows: rows.model_dump()}
    return entries


class OwnParts:
    """These records in memory, the oldest first.

    Attributes:
        from_model: The sums of trainings, by `_subject_of`.
        of_statistic: The same for statistics. They have their own table, so that long trainings don't displace them.
        sketches: The rows of these sums.
    """

    def __init__(self) -> None:
        self.from_model: dict[str, list[SumFacts]] = {}
        self.of_statistic: dict[str, list[SumFacts]] = {}
        self.sketches: dict[str, RowSketch] = {}

    def add(self, entries: Mapping[str, Any]) -> None:
        """Add the entries of one sum or of many. Adding an entry twice has no effect."""
        for name, table in (("from_model", self.from_model), ("of_statistic", self.of_statistic)):
            for subject, sums in dict(entries.get(name, {})).items():
                known_sums = table.setdefault(subject, [])
                known_sums += [facts for facts in map(SumFacts.from_json, sums) if facts not in known_sums]
        self.sketches |= {key: RowSketch(**fields) for key, fields in dict(entries.get("sketches", {})).items()}

    def as_entries(self) -> dict[str, Any]:
        """Return everything as JSON for `add`, without the sketches of forgotten sums."""
        all_sums = (*self.from_model.values(), *self.of_statistic.values())
        used_keys = {facts.rows for sums in all_sums for facts in sums}
        self.sketches = {key: rows for key, rows in self.sketches.items() if key in used_keys}
        return {
            "from_model": self.from_model,
            "of_statistic": self.of_statistic,
            "sketches": {key: rows.model_dump() for key, rows in self.sketches.items()},
        }

    def check_weights(self, assignment: Assignment, rows: RowSketch | None, *, is_strict: bool) -> None:
        """Raise PrivacyRefusal if a sum of the same task, or of another with these rows, had other weights."""
        weights = SiteWeights.of(assignment)
        for earlier in self._comparable_sums(assignment):
            has_other_seed = assignment.trains_model and earlier.seed != assignment.seed
            if has_other_seed and earlier.run != assignment.run and not is_strict:
                continue
            earlier_rows = self.sketches.get(earlier.rows)
            has_same_data = earlier.task == assignment.task or (rows and earlier_rows and rows.recognizes(earlier_rows))
            setting = weights.changed_setting(earlier.weights, rows.rows if rows else None)
            if setting and has_same_data:
                raise PrivacyRefusal(OTHER_WEIGHTS, Why.WEIGHTS_DIFFER(run=earlier.run, setting=setting))

    def check_rows(self, assignment: Assignment, rows: RowSketch, min_people: int) -> None:
        """Raise PrivacyRefusal if a statistic's rows differ from those of an earlier sum by fewer than `min_people`."""
        sums = [facts for facts in self._comparable_sums(assignment) if facts.rows in self.sketches]
        earlier = {facts: self.sketches[facts.rows] for facts in reversed(sums)}
        if any(rows.has_rows_of(sketch) for facts, sketch in earlier.items() if not facts.by_column):
            return  # these very rows were in a sum before

        # An edit of the code may have renamed the value, and changed all its rows' hashes.
        of_task = [facts for facts in earlier if facts.task == assignment.task]
        namesakes = [facts for facts in of_task if rows.may_be_named_like(earlier[facts])]
        for facts, sketch in earlier.items():
            changes = [rows.changed_rows(sketch) or 0]
            if facts in (namesakes or of_task) and not rows.recognizes(sketch):
                changes.append(rows.changed_at_least(sketch) if namesakes else abs(rows.rows - sketch.rows))
            if any(0 < changed < min_people for changed in changes):
                raise PrivacyRefusal(CHANGED_ROWS, Why.FEW_ROWS_DIFFER(run=facts.run, n=min_people))

    def _comparable_sums(self, assignment: Assignment) -> list[SumFacts]:
        """Return the sums from the same model, or of the same statistic. Other rounds of the same run don't count."""
        subject = _subject_of(assignment)
        sums = (self.from_model if assignment.trains_model else self.of_statistic).get(subject, ())
        return [facts for facts in sums if facts.run != assignment.run or facts.round == assignment.round]


def _subject_of(assignment: Assignment) -> str:
    """Return what a sum has in common with those whose weights and rows are compared with it; "" if none are.

    That is its model, or the name of a statistic's algorithm. It lacks the task, because two may read the same table.
    """
    if not compares_weights_and_rows(assignment):
        return ""
    custom = assignment.custom
    return custom.name if custom and custom.is_statistic else assignment.model
