"""What all results have: their rows, sites and labels."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field

from ..formula_syntax import quoted
from ..studies import MIN_PEOPLE, SiteStatus
from .labels import merged_name, without_unit
from .outdated import Outdated
from .texts import HISTORY_WARNINGS, NOTES, SUPPRESSED, Note


class Values(BaseModel):
    """Base class of the results and their parts, which are immutable."""

    model_config = ConfigDict(frozen=True)


class Exclusion(Values):
    """A step of a flow chart.

    Attributes:
        condition: What the rows had to meet.
        label: The same in the dictionary's labels. Results of earlier releases have none.
        opposite: What the rows that fail it have, in labels.
        rows: The number of rows that met the earlier conditions, but not this one; None if it is suppressed.
        unknown: How many of these were excluded because a missing value left the condition undecided. None if `rows`
            is not divided, because a part is small.
    """

    condition: str
    label: str = ""
    opposite: str = ""
    rows: int | None
    unknown: int | None = None

    def reasons(self, words: Callable[..., str] = str.format) -> list[tuple[str, int | None]]:
        """Return each reason for excluding rows with its count. `words` formats a template, and may translate it."""
        failure = self.opposite or words(NOTES["not_met"], condition=self.condition)
        if self.rows is None or self.unknown is None:
            return [(words(NOTES["failed_or_unknown"], failure=failure), self.rows)]

        reasons: list[tuple[str, int | None]] = [(failure, self.rows - self.unknown)]
        if self.unknown:
            reasons.append((words(NOTES["unknown_whether"], condition=self.label), self.unknown))
        return reasons


class Result(Values):
    """What all results have.

    Attributes:
        kind: `statistics`, `table` (with groups or a filter), `survival`, `regression`, `curves`, `trees` or `network`.
        study: SHA-256 of the study's dictionary.
        sites: The number of sites that contributed.
        site_names: The sites that took part, including any without usable rows. A saved file doesn't have them.
        rows: The number of rows that were used.
        where: The condition for rows; empty for all.
        where_label: The same in the dictionary's labels. Results of earlier releases have none.
        screened: The number of rows before the condition; None without one, or if it is suppressed.
        exclusions: The rows that each part of the condition excluded.
        incomplete: The number of rows that met the condition, but were not used; None if it is suppressed.
        derived: The label and categories of each variable that was computed from columns, as in `dictionary`. If the
            analyst chose the label, `meaning` has the definition in the dictionary's labels.
        missing_as_unlisted: The variables with missing values that `in` has counted as not in its list.
        by_site: Whether the question asked for the results of the sites that share their totals.
        few_silent_sites: Whether it has none, because they would reveal those of the few sites that don't.
        near_at_site: Whether it has none, because they would describe a few people together with earlier results.
        min_people: The minimum cell size, in people: the largest that any of its sites requires.
        padded: Whether sites left out a few more people, to keep the result apart from others.
        near: Whether it differs from another result by fewer people than `min_people`.
        near_question: The question of that other result; empty if it is the whole table, or is not known.
        near_events: Whether its filter excludes fewer people than `min_people` who have one of the outcomes.
        waiting: Whether sites have changed rows that wait for a new release.
        to_check: The result's columns that were yellow at a site when it was computed, with these sites.
        unfit: The columns that were left out because they were red at a site, with these sites.
        outdated: The later changes to its columns or its release; None if there are none, or without a coordinator.
        unrecorded: The sites whose mappings were not recorded with it, so that `outdated` can't show their changes.
        dictionary: The part of the dictionary (study.toml) that the run used, as JSON.
    """

    kind: str
    study: str = ""
    sites: int
    site_names: list[str] = []
    rows: int
    where: str = ""
    where_label: str = ""
    screened: int | None = None
    exclusions: list[Exclusion] = []
    incomplete: int | None = None
    derived: dict[str, dict[str, Any]] = {}
    missing_as_unlisted: list[str] = []
    by_site: bool = False
    few_silent_sites: bool = False
    near_at_site: bool = False
    min_people: int = MIN_PEOPLE
    padded: bool = False
    near: bool = False
    near_question: str = ""
    near_events: bool = False
    waiting: bool = False
    to_check: dict[str, list[str]] = {}
    unfit: dict[str, list[str]] = {}
    outdated: Outdated | None = None
    unrecorded: list[str] = []
    dictionary: dict[str, Any] = Field(exclude=True, repr=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the result as `--json` prints it."""
        return self.model_dump(mode="json", exclude_unset=True)

    @property
    def names_sites(self) -> bool:
        """Whether the sites that share their totals have sent their own numbers for this result."""
        return self.by_site and not self.few_silent_sites and not self.near_at_site

    @property
    def where_text(self) -> str:
        """The filter as a reader sees it."""
        return self.where_label or self.where

    @property
    def notes(self) -> list[str]:
        """Sentences that say what was computed from which rows, and what to check."""
        return [NOTES[key].format(**values) for key, values in self.note_values()]

    @property
    def history_warnings(self) -> list[str]:
        """The notes that say that the result is outdated, or may be."""
        return [NOTES[key].format(**values) for key, values in self.note_values() if key in HISTORY_WARNINGS]

    def note_values(self) -> Iterator[Note]:
        """Yield each note as its key in NOTES and its values, so that pages can translate it."""
        if self.outdated and self.outdated.remapped:
            yield "remapped", {"columns": _columns_with_sites(self.outdated.remapped)}
        if self.outdated and self.outdated.redefined:
            yield "redefined", {"columns": ", ".join(self.outdated.redefined)}
        if self.outdated and self.outdated.release:
            yield "earlier_release", {"release": self.outdated.release}
        if self.unrecorded:
            yield "unrecorded", {"sites": ", ".join(self.unrecorded)}

        if self.site_names:
            yield "site_names", {"sites": ", ".join(self.site_names)}
        if self.where:
            counts = "; ".join(map(_exclusion_text, self.exclusions))
            yield "where", {"where": self.where_text, "counts": counts}
        for definition in self.derived.values():
            if "meaning" in definition:
                yield "meaning", {"label": definition["label"], "meaning": definition["meaning"]}
        for name in self.missing_as_unlisted:
            spelling = quoted(name) if name in self.dictionary["columns"] else name
            yield "missing_as_unlisted", {"label": self.label(name), "condition": f"!is.na({spelling})"}

        if self.few_silent_sites:
            yield "few_silent_sites", {}
        if self.near_at_site:
            yield "near_at_site", {"limit": self.min_people}
        if self.padded:
            yield "padded", {"limit": self.min_people}
        if self.near_question:
            yield "near_question", {"limit": self.min_people, "question": self.near_question}
        elif self.near:
            yield "near", {"limit": self.min_people}
        if self.near_events:
            yield "near_events", {"limit": self.min_people}
        if self.waiting:
            yield "waiting", {"limit": self.min_people}

        if self.unfit:
            yield "unfit", {"columns": _columns_with_sites(self.unfit)}
        if self.to_check:
            yield "to_check", {"columns": _columns_with_sites(self.to_check)}

    def with_checks(self, sites: Sequence[SiteStatus], names: Sequence[str] = ()) -> Self:
        """Return a copy of the result with `to_check`, `unfit` and `site_names` filled in.

        A column is yellow at a site that should check it, and red at a site where it is missing or doesn't fit.

        Args:
            sites: The status of the result's sites when it was computed.
            names: The names of all sites that took part, even if they have left.
        """
        used_columns = self.dictionary["columns"]
        # An analysis with a formula names its columns, so it has not left out any.
        has_formula = self.kind in ("regression", "survival")

        to_check: dict[str, list[str]] = {}
        unfit: dict[str, list[str]] = {}
        for status in sites:
            for column in status.yellow:
                if column in used_columns:
                    to_check.setdefault(column, []).append(status.site)
            for column in status.red:
                if column not in used_columns and not has_formula:
                    unfit.setdefault(column, []).append(status.site)

        # Empty fields stay unset, so that `to_dict` omits them.
        update: dict[str, Any] = {"site_names": list(names)}
        if to_check:
            update["to_check"] = to_check
        if unfit:
            update["unfit"] = unfit
        return self.model_copy(update=update)

    def with_site_labels(self, labels: Mapping[str, str]) -> Self:
        """Return a copy in which the results by site have these names instead of the sites' own."""
        return self

    def label(self, column: str, category: str = "") -> str:
        """Return the label of a column, or of one of its categories; without a label, its name or code.

        If several categories have the same label, their codes are added to tell them apart.
        """
        definition = self._column_definition(column)
        if not category:
            return definition.get("label") or column

        label_by_code = definition.get("labels", {})
        all_labels = [label_by_code.get(code) or code for code in definition.get("categories", ())]
        label = label_by_code.get(category) or category
        return f"{label} ({category})" if all_labels.count(label) > 1 else label

    def heading(self, column: str) -> str:
        """Return a column's label with its unit."""
        unit = self._column_definition(column).get("unit", "")
        label = without_unit(self.label(column), unit)
        return ", ".join(filter(None, (label, unit)))

    def _column_definition(self, column: str) -> dict[str, Any]:
        return self.dictionary["columns"].get(column) or self.derived.get(column, {})

    def _category_text(self, column: str, category: str) -> str:
        """Return a column and one of its categories by their labels, for example "Sex = Male"."""
        separator = ": " if column in self.derived else " = "  # a derived label or category may be a comparison
        return self.label(column) + separator + self.label(column, category)


class Model(Result):
    """What regressions and risk models have.

    Attributes:
        outcome: The column that is modelled.
        event: The outcome's category whose odds, hazard or risk is modelled; None if the outcome is a number.
        event_label: The label of that category.
        events: The number of rows with the event.
        people: The number of people in the rows. A row without a `person` counts as one.
        empty_sites: The number of sites without a usable row; `sites` doesn't include them.
        merged_levels: Each group of categories that count as one because some are rare, by variable. The group's code
            is theirs joined with " + ".
        rounded_to: In a report, the step to which `rows`, `events` and `people` are rounded; 0 if they are exact.
    """

    outcome: str
    event: str | None = None
    event_label: str | None = None
    events: int | None = None
    people: int | None = None
    empty_sites: int = 0
    merged_levels: dict[str, list[list[str]]] = {}
    rounded_to: int = 0

    def label(self, column: str, category: str = "") -> str:
        for group in self.merged_levels.get(column, ()):
            if category == merged_name(group):
                return merged_name(self.label(column, code) for code in group)
        return super().label(column, category)

    @property
    def target(self) -> str:
        """What is modelled, for example "died = Yes", or a derived condition such as "Stay > 7 days"."""
        if self.outcome in self.derived and self.event == "yes":
            return self.label(self.outcome)
        return self._category_text(self.outcome, self.event) if self.event else self.heading(self.outcome)

    @property
    def outcome_text(self) -> str:
        """The outcome in a sentence: "Heart disease" if the event is "yes", and otherwise as in "Status (dead)"."""
        if not self.event:
            return self.heading(self.outcome)

        outcome = self.label(self.outcome)
        event = self.label(self.outcome, self.event)
        return outcome if event.lower() == "yes" else f"{outcome} ({event})"

    @property
    def has_repeated_rows(self) -> bool:
        """Whether some people have several rows."""
        return self.people is not None and self.people < self.rows

    def _sample_notes(self) -> Iterator[Note]:
        """Yield the notes on the rows, sites and events that the model is based on."""
        yield "rows", {"rows": self.rows, "sites": self.sites}
        if self.event:
            yield "event", {"event": self.target, "events": self.events}
        if self.empty_sites:
            yield "empty_sites", {"empty": self.empty_sites, "asked": self.sites + self.empty_sites}
        if self.rounded_to:
            yield "rounded", {"step": self.rounded_to}

    def _merged_notes(self, columns: Iterable[str]) -> Iterator[Note]:
        """Yield the note on the merged levels of these variables."""
        groups = [(column, merged_name(group)) for column in columns for group in self.merged_levels[column]]
        if groups:
            yield "merged_levels", {"categories": "; ".join(self._category_text(*group) for group in groups)}


def _exclusion_text(exclusion: Exclusion) -> str:
    return "; ".join(f"{reason}: {SUPPRESSED if rows is None else rows}" for reason, rows in exclusion.reasons())


def _columns_with_sites(sites_by_column: dict[str, list[str]]) -> str:
    """Return a list such as "age (north, south), sex (west)"."""
    return ", ".join(f"{column} ({', '.join(sites)})" for column, sites in sites_by_column.items())
