"""The measurement of a model at the sites, in up to four sums, with the studies' rules for small groups.

    describe     the kind of predictions, the sites' limits, and which sites would share their results
    labels       which findings have enough labels to be pooled; only for findings, and only if some sites are pooled
    histograms   curves and confusion matrices; only for classifiers, and only if some sites are pooled
    moments      the metrics, and a place for the results of each site that shares them

Each phase has a `_declare_…` for what leaves a site, a `_sum_…` that computes it, and a `_step_…` for the server.
The engine puts each site's predictions into its state. Exact sums stay in the server's state, which is cleared.

A site is *pooled* if its test data is part of the pooled figures, and *named* if its own results are published. A
pooled site that is not named is *silent*: its results must not follow from the others.
"""

import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum, auto
from itertools import chain
from typing import Any, get_args

import numpy as np
import torch
from torch import Tensor

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.privacy.subtraction import revealed_by_evaluation
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation import pooling
from murmur.protocol.evaluation.curves import CELLS, HISTOGRAM_SHAPE, Array
from murmur.protocol.evaluation.operating_points import USUAL_TARGETS, precision_recall
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.question import FINDINGS, MODELS, Question
from murmur.protocol.evaluation.results import Estimate, Findings, Kind, PeopleKnown, Scores
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_SITES, MOST_MIN_PEOPLE
from murmur.studies import precise_sums
from murmur.studies.disclosure.cells import COUNT_FIELDS, WIDESPREAD_RULE, Counts, SiteData
from murmur.studies.disclosure.confusion import suppress_small_cells

# M = models, S = sites

KINDS: tuple[Kind, ...] = get_args(Kind)
MOST_ROWS = 2.0**26  # examples at a site
MOST = 2.0**50  # any other value at a site

# The metrics that a named site shares, the main one first.
SHARED_METRICS = {"regression": ("r2", "rmse", "mae"), "segmentation": ("dice",), "tokens": ("loss",)}
CLASSIFIER_METRICS = ("auc", "accuracy", "brier")

# The columns of the sum "tasks", in which each site fills its own row.
KIND, WIDTH, WILLING = range(3)

# The rows of the sum "limits". In each, a site puts a 1 at the index of its value.
MIN_PEOPLE, MIN_CLIENTS = range(2)

# In the sum "named", each site fills its own block. It has a row (is defined, value, low, high) for each of up to three
# shared metrics, and then a row of sizes. A site that is not named fills in only KNOWS_PEOPLE.
NAMED_BLOCK = (4, 4)
SIZES_ROW = 3
EXAMPLES, PEOPLE, KNOWS_PEOPLE, COVERED_FINDINGS = range(4)

# The server's steps add these tensors to the model. Sites need their values, and their presence marks the phase.
SCALES = "scales"
POOLED_FINDINGS = "pooled_findings"
PLACEMENTS = "placements"


class Phase(StrEnum):
    """The phases of an evaluation, in their order. The module's docstring describes them."""

    DESCRIBE = auto()
    LABELS = auto()
    HISTOGRAMS = auto()
    MOMENTS = auto()
    FINISHED = auto()


def phase_of(model: Mapping[str, Tensor]) -> Phase:
    """Return the phase of the round that starts from this model."""
    if FINDINGS in model:
        return Phase.FINISHED
    if SCALES not in model:
        return Phase.DESCRIBE
    if _blank_predictions(model).kind == "findings" and POOLED_FINDINGS not in model:
        return Phase.LABELS
    if PLACEMENTS not in model:
        return Phase.HISTOGRAMS
    return Phase.MOMENTS


@dataclass(frozen=True, kw_only=True, slots=True)
class _Participant:
    """A site with its predictions and its part in the evaluation.

    Attributes:
        name: The site's name.
        index: Its position in the question's cohort.
        predictions: Those of the model, and of the one to compare it with, if any. A pooled site keeps only the
            labels of the pooled findings.
        is_pooled: Whether its test data is part of the pooled figures.
        min_people: Its minimum cell size.
        min_clients: The fewest sites that it allows in a sum.
        shares: Whether its policy allows publishing its own results.
    """

    name: str
    index: int
    predictions: list[Predictions]
    is_pooled: bool
    min_people: int
    min_clients: int
    shares: bool

    @property
    def people(self) -> Array:
        """The number of each test example's person, from 0."""
        return self.predictions[0].people

    @property
    def min_people_if_named(self) -> int:
        """The fewest people behind a result that is published under the site's name."""
        return max(ENOUGH_PEOPLE, self.min_people)

    @property
    def is_willing(self) -> bool:
        """Whether the site would share its own results, and has enough people for that."""
        return self.shares and self.predictions[0].labelled_people >= self.min_people_if_named


class Evaluation(Algorithm):
    """The algorithm that measures a model at the sites.

    Attributes:
        question: A `Question` as JSON.
    """

    question: str = ""
    weighting = "sum"

    @property
    def parsed_question(self) -> Question:
        return Question.model_validate_json(self.question)

    def ask(self, server: Server) -> Ask | None:
        if server.round > 1:
            # Random bytes ensure that no other run has the same files, so they can be deleted when this run ends.
            server.model["unique"] = torch.tensor([*secrets.token_bytes(16)], dtype=torch.uint8)
            server.state["unique"] = secrets.token_hex(16)
        return None if phase_of(server.model) is Phase.FINISHED else Ask()

    def sends(self, model: Tensors) -> Mapping[str, Sent]:
        match phase_of(model):
            case Phase.DESCRIBE:
                return self._declare_describe()
            case Phase.LABELS:
                return self._declare_labels(model)
            case Phase.HISTOGRAMS:
                return self._declare_histograms(model)
            case Phase.MOMENTS | Phase.FINISHED:
                return self._declare_moments(model)

    def work(self, site: Site) -> Tensors:
        """Return a site's sums for the current phase, with zeros for those to which it adds nothing."""
        model = site.before
        participant = self._participant(site)
        sums = Tensors({name: torch.zeros(sent.shape, dtype=torch.float64) for name, sent in self.sends(model).items()})
        match phase_of(model):
            case Phase.DESCRIBE:
                sums |= self._sum_describe(participant)
            case Phase.LABELS:
                sums |= self._sum_labels(participant, model)
            case Phase.HISTOGRAMS:
                sums |= self._sum_histograms(participant, model)
            case Phase.MOMENTS | Phase.FINISHED:
                sums |= self._sum_moments(participant, model)
                site.state.clear()  # the predictions are no longer needed
        return sums

    def step(self, server: Server, mean: Tensors) -> None:
        total = precise_sums.join(mean)
        match phase_of(server.model):
            case Phase.DESCRIBE:
                self._step_describe(server, total)
            case Phase.LABELS:
                self._step_labels(server, total)
            case Phase.HISTOGRAMS:
                self._step_histograms(server, total)
            case Phase.MOMENTS | Phase.FINISHED:
                self._step_moments(server, total)

    def _participant(self, site: Site) -> _Participant:
        """Read the predictions and the policy that the engine has put into a site's state."""
        question = self.parsed_question
        state = site.state
        if "kind" not in state:
            raise OperatorError("this site has no predictions for the run: start it with murmur model evaluate")

        predicted, actual, people = (state[name].numpy() for name in ("predicted", "actual", "people"))
        if state["kind"] == "findings":
            actual = np.where(state["unlabelled"].numpy(), np.nan, actual)
        by_model = zip(predicted, actual, strict=True)
        people_known = "all" if state.get("knows_people") else "none"
        models = [Predictions(state["kind"], outputs, targets, people, people_known) for outputs, targets in by_model]

        # A site is pooled unless the question lists it as external.
        is_pooled = bool(question.pooled([site.client]))
        if is_pooled and POOLED_FINDINGS in site.before:
            pooled_findings = site.before[POOLED_FINDINGS].numpy() > 0
            models = [predictions.with_labels_of(pooled_findings) for predictions in models]

        return _Participant(
            name=site.client,
            index=question.cohort.index(site.client),
            predictions=models,
            is_pooled=is_pooled,
            min_people=state["min_people"],
            min_clients=state["min_clients"],
            shares=bool(state["shares"]),
        )

    @property
    def _model_count(self) -> int:
        return 2 if self.parsed_question.against else 1

    # Phase.DESCRIBE

    def _declare_describe(self) -> dict[str, Sent]:
        shapes = {
            "tasks": (len(self.parsed_question.cohort), 3),
            "limits": (2, MOST_MIN_PEOPLE + 1),
            "location": (self._model_count, *pooling.LOCATION),
        }
        return precise_sums.declare(shapes, MOST) | {"people": Counts.sent(1)}

    def _sum_describe(self, participant: _Participant) -> Tensors:
        """Return a site's task and limits, and if it is pooled, its number of people and where its predictions lie."""
        declared = self._declare_describe()
        first = participant.predictions[0]

        tasks = torch.zeros(declared["tasks"].shape, dtype=torch.float64)
        tasks[participant.index, KIND] = KINDS.index(first.kind)
        tasks[participant.index, WIDTH] = first.width
        tasks[participant.index, WILLING] = participant.is_willing

        limits = torch.zeros(declared["limits"].shape, dtype=torch.float64)
        limits[MIN_PEOPLE, participant.min_people] = 1
        limits[MIN_CLIENTS, min(participant.min_clients, MOST_MIN_PEOPLE)] = 1

        sums = Tensors(tasks=tasks, limits=limits)
        if participant.is_pooled:
            data = SiteData({}, participant.people)
            # Without columns, `known` selects all rows.
            sums["people"] = data.count([data.known()])
            sums |= precise_sums.whole_and_fraction(
                location=torch.from_numpy(pooling.location_sums(participant.predictions))
            )
        return sums

    def _step_describe(self, server: Server, total: Tensors) -> None:
        """Take the strictest limits, choose the sites to name, and tell the sites the scales for their histograms.

        Raises:
            OperatorError: The sites' tasks differ, or the pooled test data has too few people.
        """
        question = self.parsed_question
        model = server.model
        tasks = total["tasks"].long()
        predictions_by_site = tasks[:, [KIND, WIDTH]]
        if (predictions_by_site != predictions_by_site[0]).any():
            raise OperatorError("the sites' tasks make different kinds of predictions: install the same task at all")
        kind_index, width = predictions_by_site[0].tolist()

        limit = int(total["limits"][MIN_PEOPLE].nonzero().max())
        min_clients = int(total["limits"][MIN_CLIENTS].nonzero().max())
        min_sites = max(min_clients, MIN_SITES)
        if question.sites and not Counts(total["people"], limit).has_enough_people_for_sum:
            raise OperatorError(
                f"fewer than {MIN_SITES} sites have {ENOUGH_PEOPLE} or more people in their test data, or they are "
                f"fewer than {limit} in all: use more test data. Examples that have trained a model don't count, so "
                "split by a hash of the patient's id"
            )

        willing = [site for site, is_willing in zip(question.cohort, tasks[:, WILLING], strict=True) if is_willing]
        named = _sites_to_name(question, willing, min_sites, KINDS[kind_index])
        # "withheld" are the sites that would share their results, but would thereby reveal those of silent sites.
        server.state |= {"limit": limit, "fewest": min_sites, "withheld": sorted({*willing} - {*named})}

        # The sites have their predictions now, so later versions don't need the models' files.
        model |= {name: torch.zeros(0, dtype=torch.uint8) for name in MODELS if name in model}
        # `sends` may only read shapes, so these two numbers are stored as lengths.
        model["kind"] = torch.zeros(kind_index)
        model["width"] = torch.zeros(width)
        model["released"] = torch.tensor([site in named for site in question.cohort]).long()
        model[SCALES] = torch.from_numpy(pooling.scales_of(total["location"].numpy(), KINDS[kind_index]))

        if KINDS[kind_index] == "findings" and not question.sites:  # skip the phase "labels"
            model[POOLED_FINDINGS] = torch.zeros(width).long()
        curve_count = len(_blank_predictions(model).curves)
        if not curve_count or not question.sites:  # skip the phase "histograms"
            model[PLACEMENTS] = torch.zeros(len(total["location"]), curve_count, 2, CELLS, dtype=torch.float64)

    # Phase.LABELS

    def _declare_labels(self, model: Tensors) -> dict[str, Sent]:
        return {"labels": Counts.sent(_blank_predictions(model).width)}

    def _sum_labels(self, participant: _Participant, model: Tensors) -> Tensors:
        """Return the people with a label for each finding. If there are silent sites, only theirs count."""
        question = self.parsed_question
        silent = set(question.sites or ()) - {*_named_sites(question, model), *question.named}
        if not participant.is_pooled or (silent and participant.name not in silent):
            return Tensors()
        labelled = participant.predictions[0].labelled
        return Tensors(labels=SiteData({}, participant.people).count(labelled.T))

    def _step_labels(self, server: Server, total: Tensors) -> None:
        """Choose the findings to pool. The labels of the others enter no later sum.

        Raises:
            OperatorError: No finding has enough labels.
        """
        labels = Counts(total["labels"], server.state["limit"])
        min_sites = server.state["fewest"]
        is_pooled = labels.has_enough_people_for_sum & (labels.sites >= min_sites)
        if not is_pooled.any():
            raise OperatorError(
                f"no finding has enough test labels to be pooled: {WIDESPREAD_RULE}, and the sites' policies demand "
                f"{labels.limit} people and {min_sites} sites. Label more test data, or get the results that sites "
                "share with --only-external"
            )
        server.model[POOLED_FINDINGS] = is_pooled.long()

    # Phase.HISTOGRAMS

    def _declare_histograms(self, model: Tensors) -> dict[str, Sent]:
        blank = _blank_predictions(model)
        confusion_cells = len([*_confusion_masks(blank)])
        return {
            "cells": Sent((self._model_count, len(blank.curves), *HISTOGRAM_SHAPE), MOST_ROWS),
            "confusion": Counts.sent(self._model_count * confusion_cells),
        }

    def _sum_histograms(self, participant: _Participant, model: Tensors) -> Tensors:
        if not participant.is_pooled:
            return Tensors()
        histograms = pooling.histograms(participant.predictions, model[SCALES].numpy())
        masks = chain(*map(_confusion_masks, participant.predictions))
        return Tensors(cells=torch.from_numpy(histograms), confusion=SiteData({}, participant.people).count(masks))

    def _step_histograms(self, server: Server, total: Tensors) -> None:
        """Keep the exact counts at the server. Sites get only the placements, in steps of the minimum cell size."""
        server.state |= total
        placements = pooling.placements_of(total["cells"].numpy(), server.state["limit"])
        server.model[PLACEMENTS] = torch.from_numpy(placements)

    # Phase.MOMENTS

    def _declare_moments(self, model: Tensors) -> dict[str, Sent]:
        return precise_sums.declare(self._moment_shapes(model), MOST)

    def _sum_moments(self, participant: _Participant, model: Tensors) -> Tensors:
        """Return a named site's own results, and a pooled site's part of the pooled metrics and the mean over sites.

        Raises:
            OperatorError: The server has named the site, but the site no longer shares its results.
        """
        sums = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in self._moment_shapes(model).items()}
        first = participant.predictions[0]
        # The site's own metrics, without those that rest on too few people.
        shareable = pooling.measure(first, limit=participant.min_people_if_named)

        is_named = bool(model["released"][participant.index])
        if is_named and not participant.shares:
            raise OperatorError("this site no longer shares its results: evaluate again").without_data()
        if is_named and participant.is_willing:  # too few people may be left with the labels of the pooled findings
            sums["named"][participant.index] = _pack_scores(shareable)
        sums["named"][participant.index, SIZES_ROW, KNOWS_PEOPLE] = first.people_known == "all"

        if participant.is_pooled:
            sums["moments"] = torch.from_numpy(pooling.moments(participant.predictions, _frame(model)))
            main_metric = _shared_metrics(first.kind)[0]
            # The sites' own AUCs may cover different findings, so they have no mean.
            if first.kind != "findings" and (estimate := pooling.measure(first).metric(main_metric)):
                is_ever_named = is_named or participant.name in self.parsed_question.named
                is_silent = not (is_ever_named and shareable.metric(main_metric))
                examples = len(participant.people)
                sums["mean"] += torch.tensor([estimate.value * examples, examples, 1, is_silent], dtype=torch.float64)
        return precise_sums.whole_and_fraction(**sums)

    def _step_moments(self, server: Server, total: Tensors) -> None:
        findings = self._findings(server.model, server.state, total).model_dump_json()
        server.model[FINDINGS] = torch.frombuffer(bytearray(findings.encode()), dtype=torch.uint8)
        server.state.clear()

    def _moment_shapes(self, model: Tensors) -> dict[str, tuple[int, ...]]:
        blank_frame = pooling.Frame(np.ones(model[SCALES].shape), np.zeros(model[PLACEMENTS].shape))
        blank_models = [_blank_predictions(model)] * self._model_count
        return {
            "moments": pooling.moments(blank_models, blank_frame).shape,
            "named": (len(self.parsed_question.cohort), *NAMED_BLOCK),
            "mean": (4,),  # a site's main metric times its examples, its examples, 1, and 1 if it is silent
        }

    def _findings(self, model: Tensors, state: Mapping[str, Any], total: Tensors) -> Findings:
        """Return what is published: the named sites' results, and the pooled figures that show no small group."""
        question = self.parsed_question
        blank = _blank_predictions(model)
        limit = state["limit"]

        by_site: dict[str, Scores] = {}
        for site, block in zip(question.cohort, total["named"], strict=True):
            if scores := _unpack_scores(block, blank):
                by_site[site] = scores

        # A named site may have too few people with labels of the pooled findings. The others would reveal its results.
        withheld = state["withheld"]
        named_pooled = question.pooled(_named_sites(question, model))
        if not by_site.keys() >= {*named_pooled}:
            withheld = sorted({*withheld, *named_pooled})
            by_site = {site: scores for site, scores in by_site.items() if site not in withheld}

        findings = Findings(by_site=by_site, withheld=withheld, min_people=limit, min_sites=state["fewest"])
        # Without pooled sites, there are no pooled figures.
        if not question.sites:
            return findings

        frame = _frame(model)
        model_count = len(frame.scales)
        no_histograms = np.zeros((model_count, 0, *HISTOGRAM_SHAPE))
        histograms = state["cells"].numpy() if "cells" in state else no_histograms
        moments = total["moments"].numpy()
        # With no minimum cell size. This is not published: it only shows whether `pooled` lacks a metric.
        unsuppressed = pooling.summarize(blank, frame, histograms, moments, limit=0)
        pooled = pooling.summarize(blank, frame, histograms, moments, limit)
        pooled_blocks = total["named"][[question.cohort.index(site) for site in question.sites]]
        pooled = pooled.model_copy(update={"people_known": _people_known(pooled_blocks, pooled)})
        if tables := pooling.confusion(blank):
            class_count = len(tables[0])
            confusion = state["confusion"].reshape(model_count, len(tables), class_count, class_count, COUNT_FIELDS)
            pooled = suppress_small_cells(
                pooled, Counts(confusion, limit, repeated_rows=pooled.examples - pooled.people)
            )

        # Only one binary output has `outcomes`. Thresholds rest on the ROC curve's counts, and are hidden with it.
        if pooled.outcomes and pooled.roc:
            by_model = [
                precision_recall(histogram, pooling.cell_edges(scale), limit, question.targets or USUAL_TARGETS)
                for histogram, scale in zip(histograms[:, 0], frame.scales[:, 0], strict=True)
            ]
            findings = findings.model_copy(update={"precision_recall": by_model})

        if POOLED_FINDINGS in model:
            rarely_labelled = np.flatnonzero(model[POOLED_FINDINGS].numpy() == 0).tolist()
            findings = findings.model_copy(update={"rarely_labelled": rarely_labelled})

        site_means = _site_means(pooled, total["mean"], state["fewest"])
        hidden = _metric_count(pooled) < _metric_count(unsuppressed) or None in chain(*pooled.confusion)
        return findings.model_copy(update={"pooled": pooled, "site_means": site_means, "hidden": hidden})


def _blank_predictions(model: Mapping[str, Tensor]) -> Predictions:
    """Return predictions without examples, of the kind and width that the phase "describe" has found."""
    return Predictions.none(KINDS[len(model["kind"])], len(model["width"]))


def _frame(model: Tensors) -> pooling.Frame:
    return pooling.Frame(model[SCALES].numpy(), model[PLACEMENTS].numpy())


def _shared_metrics(kind: Kind) -> tuple[str, ...]:
    return SHARED_METRICS.get(kind, CLASSIFIER_METRICS)


def _metric_count(scores: Scores) -> int:
    return len(scores.metrics) + len(scores.against)


def _confusion_masks(predictions: Predictions) -> Iterator[Array]:
    """Yield the mask of examples in each cell of each confusion matrix, row by row."""
    for table in pooling.confusion(predictions):
        for row in table:
            yield from row


def _sites_to_name(question: Question, willing: list[str], min_sites: int, kind: Kind) -> list[str]:
    """Return all willing sites, unless subtracting their results would reveal a group of too few silent sites.

    Then the external ones are tried alone. At least those are named whose results are known already, or that are in
    none of the model's pooled figures.
    """
    ever_pooled = {*chain(question.sites or (), *question.groups)}
    harmless = [site for site in willing if site in question.named or site not in ever_pooled]

    # However many sites are silent, a finding may be labelled by only one of them.
    if kind == "findings" and not ever_pooled <= {*willing, *question.named, *question.exposed}:
        return harmless

    with_external = [site for site in willing if site in harmless or site not in (question.sites or ())]
    for sites in (willing, with_external):
        if not revealed_by_evaluation(question, sites, min_sites):
            return sites
    return harmless


def _named_sites(question: Question, model: Tensors) -> list[str]:
    """Return the sites that the phase "describe" has chosen to name."""
    return [site for site, is_named in zip(question.cohort, model["released"], strict=True) if is_named]


def _pack_scores(scores: Scores) -> Tensor:
    """Return a site's block of the sum "named"."""
    block = torch.zeros(NAMED_BLOCK, dtype=torch.float64)
    block[SIZES_ROW, EXAMPLES] = scores.examples
    block[SIZES_ROW, PEOPLE] = scores.people
    for row, name in enumerate(_shared_metrics(scores.kind)):
        if estimate := scores.metric(name):
            block[row] = torch.tensor([1, estimate.value, estimate.low, estimate.high], dtype=torch.float64)
            if estimate.covers:
                block[SIZES_ROW, COVERED_FINDINGS] = estimate.covers[0]
    return block


def _unpack_scores(block: Tensor, blank: Predictions) -> Scores | None:
    """Return the scores in a site's block of the sum "named", or None if the site has left it empty."""
    rows = block.tolist()
    sizes = rows[SIZES_ROW]
    if not sizes[EXAMPLES]:
        return None

    metrics: list[Estimate] = []
    for name, (is_defined, value, low, high) in zip(_shared_metrics(blank.kind), rows, strict=False):
        if is_defined:
            covers = (sizes[COVERED_FINDINGS], blank.width) if name == "auc" and sizes[COVERED_FINDINGS] else None
            metrics.append(Estimate(name=name, value=value, low=low, high=high, covers=covers))
    scores = Scores(kind=blank.kind, examples=sizes[EXAMPLES], people=sizes[PEOPLE], metrics=metrics)
    return scores.model_copy(update={"people_known": _people_known(block[None], scores)})


def _people_known(blocks: Tensor, scores: Scores) -> PeopleKnown:
    """Return where people are known, from the blocks of the sum "named" of the sites behind these scores."""
    knows_people_S = blocks[:, SIZES_ROW, KNOWS_PEOPLE] > 0
    if knows_people_S.all():
        return "all"
    return "some" if knows_people_S.any() else "none"


def _site_means(pooled: Scores, mean_sums: Tensor, min_sites: int) -> dict[str, float]:
    """Return the mean of the sites' own main metric, weighted by their examples, if it may be published.

    It needs enough sites, and either enough silent ones or none. Segmentations and tokens have no such mean.
    """
    weighted_sum, examples, site_count, silent_count = mean_sums.tolist()
    main_metric = _shared_metrics(pooled.kind)[0]
    if pooled.kind in ("segmentation", "tokens") or not pooled.metric(main_metric):
        return {}
    if site_count < min_sites or 0 < silent_count < min_sites:
        return {}
    return {main_metric: weighted_sum / examples}
