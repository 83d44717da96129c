"""Measures a model at the sites, in three sums, with the studies' rules for small groups.

    describe    the kind of predictions, the sites' limits, and which sites would share their results
    histograms  for classifiers: curves and confusion matrices
    moments     the metrics, and a place for the results of each site that shares them

The engine puts each site's predictions into its state. Exact sums stay in the server's state, which is cleared.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any, get_args

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation import pooling
from murmur.protocol.evaluation.curves import CELLS
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.question import FINDINGS, MODELS, Question
from murmur.protocol.evaluation.results import Estimate, Findings, Kind, Scores
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES, MOST_MIN_PEOPLE
from murmur.studies import precise_sums
from murmur.studies.disclosure.cells import CELL_SITES, Counts, SiteData

# M = models, S = sites

KINDS: tuple[Kind, ...] = get_args(Kind)
MAIN = {"regression": ("r2", "rmse", "mae"), "segmentation": ("dice",), "tokens": ("loss",)}  # what a site shares
CLASSIFIERS = ("auc", "accuracy", "brier")
MOST_ROWS, MOST = 2.0**26, 2.0**50  # at a site: examples, and any other value


class Evaluation(Algorithm):
    """question: a `Question` as JSON."""

    question: str = ""
    weighting = "sum"

    @property
    def asked(self) -> Question:
        return Question.model_validate_json(self.question)

    def ask(self, server: Server) -> Ask | None:
        if server.round > 1:  # no other run has the same files, so they can be deleted when this one ends
            server.model["unique"] = torch.tensor([*secrets.token_bytes(16)], dtype=torch.uint8)
            server.state["unique"] = secrets.token_hex(16)
        return None if FINDINGS in server.model else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        m = 1 + bool(self.asked.against)
        s = len(self.asked.cohort)
        if "scales" not in model:
            shapes = {"tasks": (s, 3), "limits": (2, MOST_MIN_PEOPLE + 1), "location": (m, *pooling.LOCATION)}
            return precise_sums.declare(shapes, MOST) | {"people": Counts.sent(1)}
        blank = Predictions.none(KINDS[len(model["kind"])], len(model["width"]))
        if "placements" not in model:
            cells = Sent((m, len(blank.curves), 3, 2, CELLS), MOST_ROWS)
            return {"cells": cells, "confusion": Counts.sent(m * len([*_masks(blank)]))}
        frame = pooling.Frame(np.ones(model["scales"].shape), np.zeros(model["placements"].shape))
        shapes = {"moments": pooling.moments([blank] * m, frame).shape, "named": (s, 4, 4), "mean": (4,)}
        return precise_sums.declare(shapes, MOST)

    def work(self, site: Site) -> Tensors:
        asked = self.asked
        verdict = site.before.to("cpu")
        state = site.state
        if "kind" not in state:
            raise OperatorError("this site has no predictions for the run: start it with murmur model evaluate")
        predicted, actual, people = (state[name].cpu().numpy() for name in ("predicted", "actual", "people"))
        models = [Predictions(state["kind"], *pair, people) for pair in zip(predicted, actual, strict=True)]
        data = SiteData({}, people)
        me = asked.cohort.index(site.client)
        declared = self.sends(verdict)
        sums = {name: torch.zeros(sent.shape, dtype=torch.float64) for name, sent in declared.items()}
        pooled = bool(asked.pooled([site.client]))
        least = max(ENOUGH_PEOPLE, state["min_people"])
        willing = state["shares"] and people.max() + 1 >= least
        if "scales" not in verdict:
            sums["tasks"][me] = torch.tensor([KINDS.index(models[0].kind), models[0].width, bool(willing)])
            sums["limits"][[0, 1], [state["min_people"], min(state["min_clients"], MOST_MIN_PEOPLE)]] = 1
            if pooled:
                sums["people"] = data.count([data.known()])
                sums |= precise_sums.split(location=torch.from_numpy(pooling.locate(models)))
        elif "placements" not in verdict:
            if pooled:
                sums["cells"] = torch.from_numpy(pooling.histograms(models, verdict["scales"].numpy()))
                sums["confusion"] = data.count(chain(*map(_masks, models)))
        else:
            shared = pooling.measure(models[0], limit=least)
            names = MAIN.get(shared.kind, CLASSIFIERS)
            named = bool(verdict["released"][me])
            if named and not willing:
                raise OperatorError("this site no longer shares its results: evaluate again").without_data()
            if named:
                sums["named"][me, 3, :2] = torch.tensor([shared.examples, shared.people])
                for at, one in enumerate(map(shared.metric, names)):
                    if one:
                        sums["named"][me, at] = torch.tensor([1, one.value, one.low, one.high], dtype=torch.float64)
            if pooled:
                frame = pooling.Frame(verdict["scales"].numpy(), verdict["placements"].numpy())
                sums["moments"] = torch.from_numpy(pooling.moments(models, frame))
                if own := pooling.measure(models[0]).metric(names[0]):
                    silent = not ((named or site.client in asked.named) and shared.metric(names[0]))
                    sums["mean"] += torch.tensor([own.value * len(people), len(people), 1, silent], dtype=torch.float64)
            sums |= precise_sums.split(**{name: sums[name] for name in ("named", "moments", "mean")})
            state.clear()
        return Tensors(sums)

    def step(self, server: Server, mean: Tensors) -> None:
        total = precise_sums.join(mean)
        model = server.model
        if "tasks" in total:
            self._begin(server, total)
        elif "cells" in total:
            server.state |= total
            model["placements"] = torch.from_numpy(pooling.placements_of(total["cells"].numpy(), server.state["limit"]))
        else:
            findings = self._findings(model, server.state, total).model_dump_json()
            model[FINDINGS] = torch.frombuffer(bytearray(findings.encode()), dtype=torch.uint8)
            server.state.clear()

    def _begin(self, server: Server, total: Tensors) -> None:
        asked = self.asked
        tasks = total["tasks"].long()
        if (tasks[:, :2] != tasks[0, :2]).any():
            raise OperatorError("the sites' tasks make different kinds of predictions: install the same task at all")
        limit, fewest = (int(row.nonzero().max()) for row in total["limits"])
        fewest = max(fewest, FEWEST_SITES)
        (kind, width, _) = tasks[0].tolist()
        if asked.sites and not Counts(total["people"], limit).widespread:
            raise OperatorError(
                f"fewer than {FEWEST_SITES} sites have {ENOUGH_PEOPLE} or more people in their test data, or they are "
                f"fewer than {limit} in all: use more test data"
            )
        willing = [site for site, shares in zip(asked.cohort, tasks[:, 2], strict=True) if shares]
        outside = [
            site for site in willing if site in asked.named or site not in chain(asked.sites or (), *asked.groups)
        ]
        named = outside if asked.reveals(willing, fewest) else willing
        server.state |= {"limit": limit, "fewest": fewest, "withheld": sorted({*willing} - {*named})}
        server.model |= {name: torch.zeros(0, dtype=torch.uint8) for name in MODELS if name in server.model}
        server.model |= {"kind": torch.zeros(kind), "width": torch.zeros(width)}  # `sends` may only read shapes
        server.model["released"] = torch.tensor([site in named for site in asked.cohort]).long()
        server.model["scales"] = torch.from_numpy(pooling.scales_of(total["location"].numpy(), KINDS[kind]))
        curves = len(Predictions.none(KINDS[kind], width).curves)
        if not curves or not asked.sites:
            server.model["placements"] = torch.zeros(len(total["location"]), curves, 2, CELLS, dtype=torch.float64)

    def _findings(self, model: Tensors, state: Mapping[str, Any], total: Tensors) -> Findings:
        blank = Predictions.none(KINDS[len(model["kind"])], len(model["width"]))
        limit = state["limit"]
        names = MAIN.get(blank.kind, CLASSIFIERS)
        by_site = dict[str, Scores]()
        for site, (*rows, (examples, people, *_)) in zip(self.asked.cohort, total["named"].tolist(), strict=True):
            metrics = [
                Estimate(name=name, value=value, low=low, high=high)
                for name, (defined, value, low, high) in zip(names, rows, strict=False)
                if defined
            ]
            if examples:
                by_site[site] = Scores(kind=blank.kind, examples=examples, people=people, metrics=metrics)
        findings = Findings(by_site=by_site, withheld=state["withheld"], min_people=limit)
        if not self.asked.sites:
            return findings
        frame = pooling.Frame(model["scales"].numpy(), model["placements"].numpy())
        cells = state["cells"].numpy() if "cells" in state else np.zeros((len(frame.scales), 0, 3, 2, CELLS))
        whole = pooling.summarize(blank, frame, cells, total["moments"].numpy(), 0)
        pooled = pooling.summarize(blank, frame, cells, total["moments"].numpy(), limit)
        if tables := pooling.confusion(blank):
            counts = state["confusion"].reshape(len(cells), len(tables), len(tables[0]), len(tables[0]), 4)
            pooled = _without_small_cells(pooled, Counts(counts, limit, pooled.examples - pooled.people))
        weighted, weight, sites, silent = total["mean"].tolist()
        shown = pooled.metric(names[0]) and sites >= state["fewest"] and not 0 < silent < state["fewest"]
        means = {names[0]: weighted / weight} if shown and blank.kind not in ("segmentation", "tokens") else {}
        hidden = len(pooled.metrics) + len(pooled.against) < len(whole.metrics) + len(whole.against)
        hidden |= None in chain(*pooled.confusion)
        return findings.model_copy(update={"pooled": pooled, "site_means": means, "hidden": hidden})


def _masks(model: Predictions) -> Iterator[Any]:
    return (mask for table in pooling.confusion(model) for row in table for mask in row)


def _without_small_cells(scores: Scores, counts: Counts) -> Scores:
    """With the confusion matrix, without metrics that reveal a hidden cell. counts: (M, tables, true, predicted)."""
    hidden = torch.stack(
        [torch.stack([_hidden(counts[m, t]) for t in range(len(own))]) for m, own in enumerate(counts.rows)]
    )

    def shown(one: Estimate, m: int) -> bool:
        right = hidden[m].diagonal(dim1=1, dim2=2)
        if one.name == "accuracy":
            wrong = ((counts.people[m].sum(2) - counts.people[m].diagonal(dim1=1, dim2=2)) * right).sum()
            return not right.any() or bool(right.sum() > 1 and wrong >= counts.limit)
        cell = (0, one.of) if scores.kind == "classes" else (one.of or 0, int(one.name != "specificity"))
        return one.name in ("auc", "brier") or not right[cell]

    table = counts.rows[0, 0].masked_fill(hidden[0, 0], -1).long().tolist() if len(hidden[0]) == 1 else []
    update: dict[str, Any] = {
        "metrics": [one for one in scores.metrics if shown(one, 0)],
        "against": [one for one in scores.against if shown(one, 1)],
        "differences": [one for one in scores.differences if shown(one, 0) and shown(one, 1)],
        "confusion": [[None if n < 0 else n for n in row] for row in table],
    }
    if scores.outcomes and counts.sites[0, 0].amax(1).min() < CELL_SITES:  # they would count one site's patients
        update |= {"outcomes": [], "calibration": [], "roc": []}
    return scores.model_copy(update=update)


def _hidden(table: Counts) -> Tensor:
    """The small cells, and those that would reveal them with the total of their row or column."""
    hidden = table.small()
    before = -1
    while before < (before := int(hidden.sum())):
        for at in range(len(hidden)):
            for line, own in ((table[at], hidden[at]), (table[:, at], hidden[:, at])):
                own |= line.with_complements(own)
                if own.sum() == 1 and (others := ~own & (line.people > 0)).any():  # the total would give it
                    own[line.people.masked_fill(~others, MOST).argmin()] = True
    return hidden | bool((table.small() & _solvable(table, hidden)).any())


def _solvable(table: Counts, hidden: Tensor) -> Tensor:
    """The hidden cells that follow from the others, the totals of recall and precision, and a run's accuracy."""
    diagonal = torch.eye(len(hidden), dtype=torch.float64)
    rows = diagonal[:, :, None].expand(-1, -1, len(hidden))
    known = [rows[table.people.sum(1) >= table.limit], rows.mT[~hidden.diagonal()], diagonal[None], rows.sum(0)[None]]
    sums = torch.cat(known)[:, hidden]
    return hidden.masked_scatter(hidden, (torch.linalg.pinv(sums) @ sums).diagonal() > 1 - 1e-6)
