"""`Analysis`: the one path from a site's table to a published result.

    count     sites count each row set, and compare it with the earlier ones; repeated while rows are padded or renewed
    confirm   sites remember the row sets, compare them again, and count the cells; `begin` hides, merges or refuses
    compute   the analysis' own sums, from the row sets that were confirmed
    publish   the result goes into the last version, and the server's state is cleared

Sites compare after they remember, so two runs at the same time can't miss each other.
"""

from __future__ import annotations

import math
import secrets
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import ClassVar
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ANALYSIS, ENOUGH_PEOPLE, FEWEST_SITES, MOST_COUNTS, MOST_MIN_PEOPLE, question_text
from murmur.protocol.study_results import Result
from murmur.studies.design import Array
from murmur.studies.disclosure.memory import PEOPLE, Memory, Snapshot, members
from murmur.studies.result import read_dictionary, written
from murmur.studies.site import StudyTable
from murmur.tables.study import Study

from . import differences
from .cells import MOST, Counts, SiteData

# N = rows, S = row sets

EVERYONE = "everyone"  # every analysis is compared with it: a site's number of patients is rarely a secret
VERDICT = "verdict/"  # prefix of what sites learn from the counts; it has no count
COUNTED, PUBLISHED = "counted", "published"  # empty tensors: `sends` may only depend on names and shapes


@dataclass(frozen=True, slots=True)
class Census:
    """The confirmed counts. rows: of each row set. cells: by the keys of `Analysis.cells`. used: the usable sets."""

    rows: Mapping[str, Counts]
    cells: Mapping[Hashable, Counts]
    used: frozenset[str]

    def require(self, name: str, having: str, remedy: str) -> Counts:
        """The counts of a row set. Raises OperatorError if it can't be used. having: what its people have."""
        if not (counts := self.rows[name]).widespread:
            in_all = f", or they are fewer than {counts.limit}" * (counts.limit > FEWEST_SITES * ENOUGH_PEOPLE)
            raise OperatorError(
                f"fewer than {FEWEST_SITES * ENOUGH_PEOPLE} people have {having}, counting at most {ENOUGH_PEOPLE} at "
                f"each site{in_all}: {remedy}"
            )
        if name not in self.used:
            raise OperatorError(
                f"a site has few or no people with {having}, so subtracting results would reveal its totals: {remedy}, "
                "or ask that site to add its name to policy.totals_agreed"
            )
        return counts


class Analysis(Algorithm, ABC):
    """An analysis of a study. It declares its rows and its cells, and sees only the rows that the sites have cleared.

    study: SHA-256 of the dictionary that sites must have accepted. dictionary: its columns that the analysis needs, as
    JSON. release: the study's; sites take in changed rows when it changes.
    """

    kind: ClassVar[str]
    study: str = ""
    dictionary: str = ""
    release: int = 1
    weighting = "sum"

    @property
    def about(self) -> Study:
        return read_dictionary(self.dictionary)

    @property
    @abstractmethod
    def most_sums(self) -> int:
        """An upper bound on the calls of `advance`."""

    @abstractmethod
    def rows(self, data: SiteData) -> dict[str, Array]:
        """Each set of rows over which a published number is summed, as an (N,) mask."""

    @abstractmethod
    def cells(self, data: SiteData) -> Mapping[Hashable, Sequence[Array]]:
        """Each group that a result could single out, as (N,) masks. Keys and lengths must not depend on the data."""

    @abstractmethod
    def begin(self, server: Server, census: Census) -> None:
        """Refuse, or put into `server.model` which cells the sites have to leave out or merge."""

    @abstractmethod
    def declare(self, model: Tensors) -> Mapping[str, Sent]:
        """What `compute` returns."""

    @abstractmethod
    def compute(self, model: Tensors, data: SiteData) -> Tensors:
        """A site's sums over `data.rows`."""

    @abstractmethod
    def advance(self, server: Server, total: Tensors) -> Result | None:
        """Take a step with the sums of all sites. Returns the result when there is one."""

    def check_options(self, min_people: int) -> None:
        """At a site: raise OperatorError for an option below its limit."""

    def counts(self, server: Server, total: Tensors, name: str) -> Counts:
        """The counts that sites sent in one of the analysis' own sums."""
        return Counts(total[name], limit_of(server.model), server.state["repeated"])

    def blank(self) -> SiteData:
        """A table without rows, from which the server learns the names and the number of row sets and cells."""
        return self._cleared(SiteData(dict.fromkeys(self.about.columns, np.zeros(0)), np.zeros(0, np.int64)), {}, None)

    # Subclasses don't override what follows.

    def ask(self, server: Server) -> Ask | None:
        server.model = server.model or Tensors(start=torch.zeros(()))
        if server.round > 1:  # no other run has the same files, so those of the steps can be deleted when this one ends
            server.model["unique"] = torch.tensor([*secrets.token_bytes(16)], dtype=torch.uint8)
            server.state["unique"] = secrets.token_hex(16)
        return None if PUBLISHED in server.model else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        if COUNTED in model:
            return self.declare(model)
        blank = self.blank()
        size = len(blank.rows)
        cells = sum(map(len, self.cells(blank).values()))
        shapes: dict[str, tuple[int, ...]] = {"limits": (MOST_MIN_PEOPLE + 1,), "pads": (), "changed": (2,)}
        shapes |= {"fingerprints": (size,), "differences": (size, differences.SLOTS + size, 4)}
        counts = {"sets": Counts.sent(size), "cells": Counts.sent(cells)}
        return counts | {name: Sent(shape, MOST) for name, shape in shapes.items()}

    def work(self, site: Site) -> Tensors:
        if not isinstance(table := site.data(), StudyTable):
            raise OperatorError("the run is for a study, but the site's task is not: set study = … in client.toml")
        model = site.before.to("cpu")
        memory = table.memory
        verdict = model.under(VERDICT)
        labels = list[int]()
        self.check_options(table.min_people)
        if verdict and verdict["limit"] < table.min_people:
            raise OperatorError(f"the run's limit is below this site's of {table.min_people} people").without_data()
        renew = bool(verdict["renew"]) if verdict else None
        rows, columns, changed = table.rows(self.about, self.study, self.release, renew=renew)
        data = self._cleared(SiteData(columns, rows[PEOPLE], crc32(site.client.encode())), verdict, memory)
        if verdict and verdict["labels"].any():
            labels = verdict["labels"].long().tolist()
        if COUNTED not in model:
            sums = Tensors(sets=data.count(data.rows.values()), changed=torch.tensor(changed))
            sums["limits"] = torch.arange(MOST_MIN_PEOPLE + 1) == table.min_people
            sums["pads"] = torch.tensor(table.pads)
            sums |= _compared(table, rows, data, labels)
            if verdict and verdict["confirm"]:
                sums["cells"] = data.count(chain(*self.cells(self._usable(data, verdict)).values()))
            return Tensors({name: torch.zeros(sent.shape) for name, sent in self.sends(model).items()} | sums)
        if memory:
            _check_remembered(memory, labels, [members(rows, mask) for mask in data.rows.values()])
            if verdict["near"].any() and site.round == model[VERDICT + "round"] + 1:
                memory.log_near(question_text(ANALYSIS + self.kind, vars(self)))
        return self.compute(model, self._usable(data, verdict))

    def step(self, server: Server, mean: Tensors) -> None:
        if COUNTED not in server.model:
            self._count(server, mean)
        elif result := self.advance(server, mean):
            self._publish(server, result)

    def _cleared(self, data: SiteData, verdict: Mapping[str, Tensor], memory: Memory | None) -> SiteData:
        """The data with its row sets, without the padded people."""
        rows = {EVERYONE: data.known(), **self.rows(data)}
        for at, name in enumerate(rows) if memory and verdict else ():
            if memory and (share := float(verdict["padding"][at])):
                rows[name] = (
                    rows[name] & (memory.draw(len(data.people), int(verdict["salts"][at])) >= share)[data.people]
                )
        return replace(data, rows=rows)

    def _usable(self, data: SiteData, verdict: Tensors) -> SiteData:
        rows = zip(data.rows.items(), verdict["used"].tolist(), strict=True)
        return replace(data, rows={name: mask & bool(used) for (name, mask), used in rows})

    def _count(self, server: Server, total: Tensors) -> None:
        before = server.model.under(VERDICT)
        fingerprints = total["fingerprints"]
        if not before:  # a run that an earlier release started has a state
            server.state = {"levels": torch.zeros(len(fingerprints), dtype=torch.float64), "counts": 0}
        limit = int(total["limits"].nonzero().max())
        everyone = total["sets"][0]
        sets = Counts(total["sets"], limit, int(everyone[1] - everyone[0]))
        used, near = differences.judge(total["differences"], sets)
        due, changed = total["changed"].tolist()
        renew = due >= limit
        levels = server.state["levels"]
        pad = near & bool(total["pads"]) & (not renew)
        confirm = not renew and not pad.any()
        values: dict[str, Tensor | int] = {
            "limit": limit,
            "round": server.round,
            "renew": renew,
            "confirm": confirm,
            "waiting": before["waiting"] if before else bool(changed) and not renew,
            "used": used,
            "near": near,
            "salts": torch.where(levels > 0, before["salts"], fingerprints) if before else fingerprints,
            "padding": differences.padding(levels + 1, sets).where(pad, before["padding"] if before else 0.0),
            "labels": fingerprints * used * confirm,
        }
        verdict = Tensors({name: torch.as_tensor(value, dtype=torch.float64) for name, value in values.items()})
        server.model |= verdict.prefixed(VERDICT)
        server.state |= {"levels": levels + pad, "counts": server.state["counts"] + 1, "repeated": sets.repeated}
        if confirm and before and all(before[name].equal(verdict[name]) for name in ("confirm", "labels", "used")):
            self.begin(server, self._census(sets, used, total["cells"]))
            server.model[COUNTED] = torch.zeros(0)
        elif server.state["counts"] >= MOST_COUNTS:
            raise OperatorError("the rows stay too near those of earlier results, even with padding: use other columns")

    def _census(self, sets: Counts, used: Tensor, cells: Tensor) -> Census:
        blank = self.blank()
        sizes = {key: len(masks) for key, masks in self.cells(blank).items()}
        return Census(
            rows={name: sets[at] for at, name in enumerate(blank.rows)},
            cells={
                key: replace(sets, total=part) for key, part in zip(sizes, cells.split([*sizes.values()]), strict=True)
            },
            used=frozenset(name for name, usable in zip(blank.rows, used, strict=True) if usable),
        )

    def _publish(self, server: Server, result: Result) -> None:
        """The only place that writes a result. Commands, pages and exports all read it from the last version."""
        verdict = server.model.under(VERDICT)
        flags = {"padded": verdict["padding"] * verdict["used"], "near": verdict["near"], "waiting": verdict["waiting"]}
        facts = {"min_people": limit_of(server.model)} | {name: True for name, flag in flags.items() if flag.any()}
        server.model |= written(result.model_copy(update=facts))
        server.model[PUBLISHED] = torch.zeros(0)
        server.state.clear()


def limit_of(model: Mapping[str, Tensor]) -> int:
    """The fewest people behind a published number: the largest `min_people` of the run's sites."""
    return int(model[VERDICT + "limit"])


def _compared(table: StudyTable, rows: Snapshot, data: SiteData, labels: Sequence[int]) -> Tensors:
    """Remember the row sets that have a label, then compare all. Nothing without a coordinator."""
    if not (memory := table.memory):
        return Tensors()
    sets = [members(rows, mask) for mask in data.rows.values()]
    for label, own in zip(labels, sets, strict=False):
        if label:
            memory.remember(label, own)
    return Tensors(
        fingerprints=torch.tensor([*map(memory.fingerprint, sets)]),
        differences=differences.compare(sets, memory.answered(), math.inf if table.totals_agreed else table.min_people),
    )


def _check_remembered(memory: Memory, labels: Sequence[int], sets: Sequence[Array]) -> None:
    answered = memory.answered(labels)
    if any(
        label and not np.array_equal(answered.get(label, [0]), own) for label, own in zip(labels, sets, strict=False)
    ):
        raise OperatorError("this site's rows have changed since they were counted: ask again").without_data()
