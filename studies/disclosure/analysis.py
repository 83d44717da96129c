"""`Analysis`: the one path from a site's table to a published result.

    count       Sites count the people in each row set, and compare the sets with earlier ones. The server answers with
                a verdict. This is repeated while rows are padded or renewed. In the last round, which confirms the
                verdict, sites remember the row sets, compare them again, and count the cells. That round is repeated
                while `adapt` changes the cells. Then `begin` suppresses or merges small cells, or refuses the analysis.
    compute     Sites send the analysis' own sums over the confirmed row sets, until `advance` returns a result.
    published   The result is in the last version, and the server's state is cleared.

Sites compare after they remember, so two runs at the same time can't miss each other.

A *row set* is a set of rows over which a published number is summed. A *cell* is a group of people that a result could
single out. *Padding* leaves a few secretly chosen people out of a row set that is too near an earlier one. The *limit*
is the minimum cell size: the largest `min_people` of the run's sites. totals.py describes *totals* and their *groups*.

The verdict is stored in the model, under the prefix `VERDICT`. It contains no count:

    limit      the minimum cell size
    round      the round in which the server wrote the verdict
    renew      whether sites replace their frozen rows by the current ones
    confirm    whether the rows are final, so that sites count the cells
    waiting    whether rows have changed that the analysis does not include
    used       (S,) whether each row set may be used
    near       (S,) whether it differs from another set by too few people
    neighbour  the tag of an earlier set that one of them is near, or 0; see neighbours.py
    salts      (S,) the salt with which sites choose the people that padding leaves out
    padding    (S,) the share of people to leave out; see padding.py
    joined     (S,) whether the set is a total that loses the same people as its groups
    labels     (S,) the label under which sites remember the set, or 0 if they don't
"""

import math
import secrets
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from itertools import chain
from typing import ClassVar, Self
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.run_kinds import ANALYSIS
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_SITES, MOST_COUNTS, MOST_MIN_PEOPLE, question_text
from murmur.protocol.study_results import Result
from murmur.studies.design import Array
from murmur.studies.disclosure.memory import PEOPLE, Memory, NamedSum, Snapshot, members
from murmur.studies.result import read_dictionary, result_tensors
from murmur.studies.site import StudyTable
from murmur.tables.study import Study

from . import differences, named_rows, neighbours, padding, totals
from .cells import MOST, WIDESPREAD_RULE, Counts, SiteData
from .named_rows import NamedRows

# N = rows, S = row sets

EVERYONE = "everyone"  # every analysis is compared with this row set: a site's number of patients is rarely a secret
VERDICT = "verdict/"
SITE_IDS = "site_ids"  # in the model while sites may publish results under their names; see by_site.py
ANSWERS = "answers"  # the sum of the seeds of the sites that share their totals, which must stay the same

# Empty tensors in the model mark the phase, because `sends` may only depend on names and shapes.
COUNTED = "counted"
PUBLISHED = "published"
NEAR_BY_SITE = "near_by_site"  # in the model if sites are named although one is near, because none demands padding


class Phase(StrEnum):
    """The phases of every analysis, in their order. The module's docstring describes them."""

    COUNT = auto()
    COMPUTE = auto()
    PUBLISHED = auto()


def phase_of(model: Mapping[str, Tensor]) -> Phase:
    """Return the phase of the round that starts from this model."""
    if PUBLISHED in model:
        return Phase.PUBLISHED
    if COUNTED in model:
        return Phase.COMPUTE
    return Phase.COUNT


def verdict_of(model: Tensors) -> Tensors:
    """Return the latest verdict without its prefix. It is empty in the first round."""
    return model.under(VERDICT)


def limit_of(model: Mapping[str, Tensor]) -> int:
    """Return the minimum cell size, which is the largest `min_people` of the run's sites."""
    return int(model[VERDICT + "limit"])


@dataclass(frozen=True, slots=True)
class Census:
    """The confirmed counts of all sites together.

    Attributes:
        rows: The counts of each row set, by the keys of `Analysis.rows`.
        cells: The counts of the cells, by the keys of `Analysis.cells`.
        used: The names of the row sets that may be used.
        has_near_site: Whether results by site would describe a few people, together with earlier ones.
        pads: Whether any site demands protection from near results, instead of a warning.
    """

    rows: Mapping[str, Counts]
    cells: Mapping[Hashable, Counts]
    used: frozenset[str]
    has_near_site: bool = False
    pads: bool = False

    def require(self, name: str, having: str, remedy: str) -> Counts:
        """Return the counts of a row set that the analysis can't do without.

        Args:
            name: The name of the row set.
            having: What its people have, for the error message, as in "complete rows".
            remedy: What the analyst can do about a refusal.

        Raises:
            OperatorError: The set has too few people, or using it would reveal a site's totals.
        """
        counts = self.rows[name]
        if not counts.has_enough_people_for_sum:
            rule = WIDESPREAD_RULE
            if counts.limit > MIN_SITES * ENOUGH_PEOPLE:
                rule += f"; the minimum cell size is {counts.limit}"
            raise OperatorError(f"too few sites have enough people with {having} ({rule}): {remedy}")

        if name not in self.used:
            raise OperatorError(
                f"a site has few or no people with {having}, so subtracting results would reveal its totals: {remedy}, "
                "or ask that site to run `murmur client totals yes`, which helps unless it has small groups itself"
            )
        return counts


@dataclass(frozen=True, kw_only=True, slots=True)
class _SiteRound:
    """What a site works with in one round.

    Attributes:
        table: The site's table, with its policy and its memory.
        snapshot: The frozen rows from which the site answers.
        data: The analysis' columns and row sets, after padding.
        changed_people: The number of people whose rows differ from the frozen ones: for a new release, and at all.
        verdict: The server's latest verdict, without its prefix. It is empty in the first round.
        labels: The verdict's label for each row set, or an empty list if no set has one.
    """

    table: StudyTable
    snapshot: Snapshot
    data: SiteData
    changed_people: tuple[int, int]
    verdict: Tensors
    labels: list[int]

    def members_of_sets(self) -> list[Array]:
        """Return the people in each row set, in the form in which the site remembers them."""
        return [members(self.snapshot, mask) for mask in self.data.rows.values()]

    def named_sums(self, all_rows: Sequence[NamedRows]) -> list[NamedSum]:
        """Return the sums of a result by site, without those over row sets that the verdict does not allow."""
        labels = dict(zip(self.data.rows, self.verdict["labels"].long().tolist(), strict=True))
        is_used = dict(zip(self.data.rows, self.verdict["used"].tolist(), strict=True))
        used_rows = [rows for rows in all_rows if is_used[rows.row_set]]
        return [named_rows.named_sum(rows, labels[rows.row_set], self.snapshot, self.data) for rows in used_rows]

    def is_near_by_site(self, all_rows: Sequence[NamedRows], memory: Memory) -> bool:
        """Return whether a result by site would describe a few of this site's people, together with earlier ones."""
        limit = int(self.verdict["limit"])
        if named_rows.is_near_older_format(all_rows, self.snapshot, memory, limit):
            return True
        if self.table.pads and named_rows.selects_few(all_rows, self.data, limit):
            return True
        is_silent = not self.data.shares_totals
        return any(named_rows.is_near(named, memory, limit, is_silent=is_silent) for named in self.named_sums(all_rows))

    def usable_data(self) -> SiteData:
        """Return the data with no rows in the row sets that the verdict does not allow."""
        row_sets = zip(self.data.rows.items(), self.verdict["used"].tolist(), strict=True)
        usable_rows = {name: mask & bool(used) for (name, mask), used in row_sets}
        return replace(self.data, rows=usable_rows)


class Analysis(Algorithm, ABC):
    """An analysis of a study. It declares its rows and its cells, and sees only the rows that the sites have cleared.

    Attributes:
        study: The SHA-256 of the dictionary that sites must have accepted.
        dictionary: The part of that dictionary that the analysis needs, as JSON.
        release: The study's release. Sites take in changed rows when it changes.
    """

    kind: ClassVar[str]
    study: str = ""
    dictionary: str = ""
    release: int = 1
    weighting = "sum"

    @property
    def parsed_dictionary(self) -> Study:
        """The parsed `dictionary`."""
        return read_dictionary(self.dictionary)

    @property
    def question(self) -> str:
        """What the analysis asks, as a site's staff read it."""
        return question_text(ANALYSIS + self.kind, vars(self))

    @property
    @abstractmethod
    def most_sums(self) -> int:
        """An upper bound on the calls of `advance`."""

    @abstractmethod
    def rows(self, data: SiteData) -> dict[str, Array]:
        """Return each set of rows over which a published number is summed, as an (N,) mask."""

    @abstractmethod
    def cells(self, data: SiteData) -> Mapping[Hashable, Sequence[Array]]:
        """Return each group that a result could single out, as (N,) masks.

        The keys and the numbers of masks must not depend on the data.
        """

    @abstractmethod
    def begin(self, server: Server, census: Census) -> None:
        """Refuse the analysis, or put into `server.model` which cells the sites have to leave out or merge."""

    @abstractmethod
    def declare(self, model: Tensors) -> Mapping[str, Sent]:
        """Return the shapes and bounds of what `compute` returns."""

    @abstractmethod
    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        """Return a site's sums over `data.rows`."""

    @abstractmethod
    def advance(self, server: Server, total: Tensors) -> Result | None:
        """Take a step with the sums of all sites, and return the result when there is one."""

    def groups_of_totals(self) -> Mapping[str, Sequence[str]]:
        """Return each row set that is the union of other row sets, with these. They are padded together."""
        return {}

    def enclosing_sets(self) -> Mapping[str, str]:
        """Return each row set that is a part of another, with that one. Whoever it loses to padding, the part loses."""
        return {}

    def after_padding(self, row_sets: dict[str, Array]) -> dict[str, Array]:
        """Return a site's padded row sets, in which each part has lost the same people as its enclosing set."""
        for part, whole in self.enclosing_sets().items():
            row_sets[part] = row_sets[part] & row_sets[whole]
        return row_sets

    def adapt(self, server: Server, census: Census) -> bool:
        """Put into `server.model` how the cells change, and return whether they do, so that sites count them again."""
        return False

    def adapted(self, model: Tensors) -> Self:
        """Return the analysis with the changes that `adapt` has put into the model. Only names and shapes count."""
        return self

    @property
    def names_sites(self) -> bool:
        """Whether the question asks sites for results under their names."""
        return False

    def named_rows(self, data: SiteData) -> list[NamedRows]:
        """Return the rows that such a result counts at this site, and those over which it sums each column."""
        return []

    def check_options(self, min_people: int) -> None:
        """Raise OperatorError at a site if an option is below the site's minimum cell size."""

    def counts(self, server: Server, total: Tensors, name: str) -> Counts:
        """Return the counts that sites sent under this name in one of the analysis' own sums."""
        return Counts(total[name], limit_of(server.model), server.state["repeated"])

    def blank(self) -> SiteData:
        """Return a table without rows, from which the server learns the names and numbers of row sets and cells."""
        columns = dict.fromkeys(self.parsed_dictionary.columns, np.zeros(0))
        no_rows = SiteData(columns, people=np.zeros(0, np.int64))
        return self._with_row_sets(no_rows, verdict={}, memory=None)

    # The functions of `Algorithm`. Subclasses don't override these, or anything below them.

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(start=torch.zeros(()))
        if server.round > 1:
            # Random bytes ensure that no other run has the same files, so they can be deleted when this run ends.
            server.model["unique"] = torch.tensor([*secrets.token_bytes(16)], dtype=torch.uint8)
            server.state["unique"] = secrets.token_hex(16)
        return None if phase_of(server.model) is Phase.PUBLISHED else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        analysis = self.adapted(model)
        answers = {ANSWERS: Sent((), MOST)} if self.names_sites else {}
        if phase_of(model) is Phase.COUNT:
            return analysis._declare_count() | answers
        return {**analysis.declare(model), **answers}

    def work(self, site: Site) -> Tensors:
        table = site.data()
        if not isinstance(table, StudyTable):
            raise OperatorError("the run is for a study, but the site's task is not: set study = … in client.toml")
        # An agent puts the site's current answer into the job. Tables on the analyst's own machine need none.
        is_local = table.memory is None
        shares_totals = bool(site.state.pop("shares_totals", is_local))

        model = site.before.to("cpu")
        analysis = self.adapted(model)
        site_round = analysis._read_table(table, verdict_of(model), site.client, shares_totals=shares_totals)
        if phase_of(model) is Phase.COUNT:
            sums = analysis._sum_count(site_round)
        else:
            sums = analysis._sum_compute(site_round, model, site.round)
        if self.names_sites:
            sums[ANSWERS] = torch.tensor(site_round.data.seed * shares_totals, dtype=torch.float64)
        return sums

    def step(self, server: Server, mean: Tensors) -> None:
        if self.names_sites:
            answers = round(float(mean[ANSWERS]))
            if server.state.setdefault(ANSWERS, answers) != answers:
                raise OperatorError("a site has changed its answer about its totals during the analysis: ask again")

        analysis = self.adapted(server.model)
        if phase_of(server.model) is Phase.COUNT:
            analysis._step_count(server, mean)
        else:
            analysis._step_compute(server, mean)

    # Phase.COUNT

    def _declare_count(self) -> dict[str, Sent]:
        """Declare the counts of row sets and cells, the site's policy, and the comparison with earlier row sets."""
        blank = self.blank()
        set_count = len(blank.rows)
        cell_count = sum(len(masks) for masks in self.cells(blank).values())
        return {
            "sets": Counts.sent(set_count),
            "cells": Counts.sent(cell_count),
            "limits": Sent((MOST_MIN_PEOPLE + 1,), MOST),  # 1 at the index of the site's `min_people`
            "pads": Sent((), MOST),  # 1 if the site demands padding
            "changed": Sent((2,), MOST),  # people whose rows have changed: for a new release, and at all
            "fingerprints": Sent((set_count,), MOST),
            "differences": Sent(differences.shape_for(set_count), MOST),
            "draws": Sent((set_count, len(padding.SHARES_L)), MOST),  # only while rows are padded
            "tags": Sent((differences.SLOTS,), MOST),
            "neighbour": Sent((neighbours.QUESTION_BYTES,), MOST),  # the question with the verdict's tag
            "near sites": Sent((), MOST),  # 1 if a result by site would be near earlier ones; see named_rows.py
        }

    def _sum_count(self, site_round: _SiteRound) -> Tensors:
        """Count a site's row sets and compare them with earlier ones. Count the cells only once the rows are final."""
        table = site_round.table
        data = site_round.data
        verdict = site_round.verdict

        # `_declare_count` explains these keys.
        sums = Tensors(
            sets=data.count(data.rows.values()),
            changed=torch.tensor(site_round.changed_people),
            limits=torch.arange(MOST_MIN_PEOPLE + 1) == table.min_people,
            pads=torch.tensor(table.pads),
        )
        if table.memory:  # without a coordinator, a site has none
            reveals_totals = table.totals_agreed or (data.shares_totals and not self._has_small_cell(site_round))
            sums |= _remember_and_compare(site_round, table.memory, self, reveals_totals=reveals_totals)
        if verdict and verdict["confirm"]:
            usable_data = site_round.usable_data()
            sums["cells"] = data.count(chain(*self.cells(usable_data).values()))
            if table.memory and self.names_sites:
                is_near = site_round.is_near_by_site(self.named_rows(usable_data), table.memory)
                sums["near sites"] = torch.tensor(is_near)

        zeros = {name: torch.zeros(sent.shape) for name, sent in self._declare_count().items()}
        return Tensors(zeros | sums)

    def _has_small_cell(self, site_round: _SiteRound) -> bool:
        """Return whether too few of the site's own people have some combination of the run's categories.

        The coefficients of a regression with interactions give the counts of such combinations.
        """
        data = site_round.data
        names = [name for name, column in self.parsed_dictionary.columns.items() if column.categories]
        return any(
            0 < data.smallest_combination(names, rows) < site_round.table.min_people for rows in data.rows.values()
        )

    def _step_count(self, server: Server, total: Tensors) -> None:
        """Write a new verdict from the counts of all sites, and begin the analysis if it confirms the previous one.

        Raises:
            OperatorError: The verdict has not settled after `MOST_COUNTS` rounds, or `begin` refuses the analysis.
        """
        previous = verdict_of(server.model)
        if not previous:  # replace the state: a run that an older Murmur started has one
            server.state = {"counts": 0}  # the number of counting rounds so far

        # Each site has put a 1 at the index of its minimum cell size, so this is the largest one.
        limit = int(total["limits"].nonzero().max())
        # The first row set is `EVERYONE`.
        everyone = Counts(total["sets"][0], limit)
        sets = Counts(total["sets"], limit, repeated_rows=int(everyone.rows - everyone.people))

        verdict = _next_verdict(server, total, sets, self._totals())
        server.model |= verdict.prefixed(VERDICT)
        server.state["counts"] += 1
        server.state["repeated"] = sets.repeated_rows

        if _confirms(verdict, previous):
            server.state["near_question"] = neighbours.decode_question(total["neighbour"], _site_count(total))
            census = self._census(sets, verdict["used"], total)
            if not self.adapt(server, census):
                self.begin(server, census)
                server.model[COUNTED] = torch.zeros(0)
                return
        if server.state["counts"] >= MOST_COUNTS:
            raise OperatorError("the rows stay too near those of earlier results, even with padding: use other columns")

    def _totals(self) -> totals.Totals:
        """Return `groups_of_totals` with the index of each row set instead of its name."""
        groups_of_totals = self.groups_of_totals().items()
        if not groups_of_totals:
            return {}
        index_of = {name: index for index, name in enumerate(self.blank().rows)}
        return {index_of[total]: [index_of[group] for group in groups] for total, groups in groups_of_totals}

    def _census(self, sets: Counts, used_S: Tensor, total: Tensors) -> Census:
        """Give names to the counts, which sites send in the order of `rows` and `cells`."""
        blank = self.blank()
        sizes = {key: len(masks) for key, masks in self.cells(blank).items()}
        totals_by_key = zip(sizes, total["cells"].split([*sizes.values()]), strict=True)
        return Census(
            rows={name: sets[index] for index, name in enumerate(blank.rows)},
            cells={key: replace(sets, total=counts) for key, counts in totals_by_key},
            used=frozenset(name for name, usable in zip(blank.rows, used_S, strict=True) if usable),
            has_near_site=bool(total["near sites"]),
            pads=bool(total["pads"]),
        )

    # Phase.COMPUTE, whose declaration is the subclass's `declare`

    def _sum_compute(self, site_round: _SiteRound, model: Tensors, round_number: int) -> Tensors:
        """Return the analysis' own sums, after checking that the site's rows are still those that were counted."""
        verdict = site_round.verdict
        data = site_round.usable_data()
        if SITE_IDS in model and not self.names_sites:
            raise OperatorError("the run wants results by site, which its question doesn't say").without_data()

        if memory := site_round.table.memory:
            _check_remembered(memory, site_round.labels, site_round.members_of_sets())
            # Log a near answer only once, in the first round after the counting.
            is_first_round = round_number == verdict["round"] + 1
            if (verdict["near"].any() or NEAR_BY_SITE in model) and is_first_round:
                memory.log_near(self.question, neighbours.question_with_tag(memory, int(verdict["neighbour"])))

            if SITE_IDS in model:
                may_be_near = NEAR_BY_SITE in model and not site_round.table.pads
                _remember_named(site_round, memory, self.named_rows(data), may_be_near=may_be_near)
        return self.compute(model, data)

    def _step_compute(self, server: Server, total: Tensors) -> None:
        if result := self.advance(server, total):
            self._publish(server, result)

    def _publish(self, server: Server, result: Result) -> None:
        """Write the result into the model with the verdict's warnings, and clear the server's state.

        This is the only place that writes a result. Commands, pages and exports all read it from the last version.
        """
        verdict = verdict_of(server.model)
        flags = {
            "padded": verdict["padding"] * verdict["used"],
            "near": verdict["near"],
            "waiting": verdict["waiting"],
        }
        warnings = {name: True for name, flag in flags.items() if flag.any()}
        fields: dict[str, object] = {"min_people": limit_of(server.model), **warnings}
        if near_question := server.state.get("near_question"):
            fields["near_question"] = near_question

        # A share hints at how few people the padding hides.
        server.model[VERDICT + "padding"] = torch.zeros_like(verdict["padding"])
        server.model |= result_tensors(result.model_copy(update=fields))
        server.model[PUBLISHED] = torch.zeros(0)
        server.state.clear()

    # A site's rows, in both phases

    def _read_table(self, table: StudyTable, verdict: Tensors, client: str, *, shares_totals: bool) -> _SiteRound:
        """Read a site's frozen rows, renew them if the verdict says so, and select and pad the row sets.

        Raises:
            OperatorError: The run does not respect the site's minimum cell size, or does not fit its table.
        """
        self.check_options(table.min_people)
        if verdict and verdict["limit"] < table.min_people:
            raise OperatorError(f"the run's limit is below this site's of {table.min_people} people").without_data()

        # None marks the first round, the only one in which the site counts the people whose rows have changed.
        renew = bool(verdict["renew"]) if verdict else None
        snapshot, columns, changed_people = table.rows(self.parsed_dictionary, self.study, self.release, renew=renew)
        all_rows = SiteData(
            columns, snapshot[PEOPLE], seed=crc32(client.encode()), site=client, shares_totals=shares_totals
        )
        data = self._with_row_sets(all_rows, verdict, table.memory)

        labels: list[int] = []
        if verdict and verdict["labels"].any():
            labels = verdict["labels"].long().tolist()
        return _SiteRound(
            table=table, snapshot=snapshot, data=data, changed_people=changed_people, verdict=verdict, labels=labels
        )

    def _with_row_sets(self, data: SiteData, verdict: Mapping[str, Tensor], memory: Memory | None) -> SiteData:
        """Return the data with the analysis' row sets, from which padding has removed its share of the people."""
        row_sets = {EVERYONE: data.known(), **self.rows(data)}
        if not memory or not verdict or not verdict["padding"].any():
            return replace(data, rows=row_sets)

        padded_sets = padding.leave_out(memory, data.people, [*row_sets.values()], verdict["salts"], verdict["padding"])
        padded_sets = totals.join(padded_sets, self._totals(), verdict["joined"])
        padded_by_name = dict(zip(row_sets, padded_sets, strict=True))
        return replace(data, rows=self.after_padding(padded_by_name))


def _next_verdict(server: Server, total: Tensors, sets: Counts, groups_of_totals: totals.Totals) -> Tensors:
    """Decide whether sites renew their rows, pad some row sets further, or confirm the rows as they are.

    Args:
        server: Its model has the previous verdict, if any.
        total: The sums of a counting round.
        sets: The counts of the row sets.
        groups_of_totals: The row sets that are unions of others.

    Returns:
        The verdict without its prefix.
    """
    previous = verdict_of(server.model)
    # For each row set, the sum of the sites' keyed hashes of its members: the same people give the same number.
    fingerprints = total["fingerprints"]
    used, near_slots = differences.find_usable_and_near(total["differences"], sets)
    joined = totals.find_joined(groups_of_totals, sets, used)

    # Changed rows enter only if they concern enough people. Padding waits until they have entered.
    changed_for_release, changed_at_all = total["changed"].tolist()
    renew = changed_for_release >= sets.limit
    waiting = previous["waiting"] if previous else bool(changed_at_all) and not renew

    slots_to_avoid = near_slots
    if groups_of_totals:
        near_within = differences.find_near_within(total["differences"], sets) & used[:, None]
        slots_to_avoid = totals.choose_for_padding(
            groups_of_totals, joined, near_slots=near_slots, near_within=near_within
        )
    # "pads" is the number of sites that demand padding.
    may_pad = bool(total["pads"]) and not renew
    people_to_leave_out = differences.count_people_to_leave_out(total["differences"], slots_to_avoid, sets.limit)
    people_to_leave_out *= may_pad
    confirm = not renew and not people_to_leave_out.any()

    # The salts are the fingerprints from before any padding, so the same rows always lose the same people.
    has_salts = bool(previous) and not previous["renew"]
    salts = previous["salts"] if has_salts else fingerprints
    shares = previous["padding"] if previous else torch.zeros_like(fingerprints)

    near_earlier_slots = near_slots[:, : differences.SLOTS].any(0) & confirm
    neighbour = neighbours.choose_tag(total["tags"], near_earlier_slots, _site_count(total))
    if previous and previous["confirm"] and confirm:
        neighbour = int(previous["neighbour"])  # by now, the slots also have this analysis' own sets

    entries: dict[str, Tensor | int] = {
        "limit": sets.limit,
        "round": server.round,
        "renew": renew,
        "confirm": confirm,
        "waiting": waiting,
        "used": used,
        "near": near_slots.any(1),
        "neighbour": neighbour,
        "salts": salts,
        "padding": padding.raise_shares(shares, people_to_leave_out, total["draws"]),
        "joined": joined,
        "labels": fingerprints * used * confirm,
    }
    return Tensors({name: torch.as_tensor(entry, dtype=torch.float64) for name, entry in entries.items()})


def _site_count(total: Tensors) -> int:
    """Return the number of sites in the sum of a counting round. Each has put a single 1 into "limits"."""
    return int(total["limits"].sum())


def _confirms(verdict: Tensors, previous: Tensors) -> bool:
    """Return whether two successive verdicts both call the same row sets final."""
    if not verdict["confirm"] or not previous:
        return False
    return all(previous[name].equal(verdict[name]) for name in ("confirm", "labels", "used"))


def _remember_and_compare(
    site_round: _SiteRound, memory: Memory, analysis: Analysis, *, reveals_totals: bool
) -> Tensors:
    """Remember the row sets that have a label, then return the sums of a counting round that need the site's memory."""
    table = site_round.table
    data = site_round.data
    verdict = site_round.verdict

    sets = site_round.members_of_sets()
    for name, label, set_members in zip(data.rows, site_round.labels, sets, strict=False):
        if label:
            memory.remember(label, set_members, analysis.question if name != EVERYONE else "")

    # A site that has agreed to reveal its totals never reports a difference as its totals.
    min_people_for_totals = math.inf if reveals_totals else table.min_people
    repeated_rows = len(np.unique(data.people)) < len(data.people)
    sums = Tensors(
        fingerprints=torch.tensor([memory.fingerprint(set_members) for set_members in sets]),
        differences=differences.compare(
            sets,
            memory.remembered_sets(),
            min_people_for_totals,
            repeated_rows=repeated_rows,
            names_sites=analysis.names_sites,
            named_labels=memory.named_labels(),
        ),
        tags=neighbours.tags_by_slot(memory),
    )
    if not verdict or verdict["renew"]:
        return sums

    if verdict["confirm"]:
        sums["neighbour"] = neighbours.encode_question(neighbours.question_with_tag(memory, int(verdict["neighbour"])))
    else:
        sums["draws"] = padding.count_draws(memory, data.people, [*data.rows.values()], verdict["salts"])
    return sums


def _remember_named(
    site_round: _SiteRound, memory: Memory, all_rows: Sequence[NamedRows], *, may_be_near: bool
) -> None:
    """Remember the sums of a result by site. Raise OperatorError if another run has made them near since the count."""
    new_sums = [named for named in site_round.named_sums(all_rows) if not memory.has_named(named)]
    if new_sums and not may_be_near and site_round.is_near_by_site(all_rows, memory):
        raise OperatorError("another analysis by site ran at the same time: ask again").without_data()
    for named in new_sums:
        memory.remember_named(named)


def _check_remembered(memory: Memory, labels: Sequence[int], sets: Sequence[Array]) -> None:
    """Raise OperatorError unless each labelled row set has the members that the site remembers under its label."""
    remembered = memory.remembered_sets(labels)
    for label, set_members in zip(labels, sets, strict=False):
        if label and not np.array_equal(remembered.get(label, [0]), set_members):
            raise OperatorError("this site's rows have changed since they were counted: ask again").without_data()
