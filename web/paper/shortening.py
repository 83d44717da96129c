"""A regression as briefly as a paper reports it. The English report has its other tables and figures only as files."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from murmur.protocol.fit_checks import JointTest
from murmur.protocol.study_results import Fit, p_text

from .parts import Section
from .wording import term_labels

_CHECK_TABLES = ("tests", "hazards", "prediction")  # by their names


def shortened(content: Section, fit: Fit) -> Section:
    """Return a regression's section with sentences in place of its tables of checks, and no plot of one estimate."""
    attached_names = [*_CHECK_TABLES]
    if sum(bool(estimate.column) for estimate in fit.estimates) < 2:
        attached_names.append("forest")

    parts = [part for part in content.parts if part.name not in attached_names]
    attachments = [part for part in content.parts if part.name in attached_names]
    return replace(content, parts=parts, attachments=attachments, notes=[*_sentences(fit), *content.notes])


def _sentences(fit: Fit) -> Iterator[str]:
    labels = term_labels(fit)
    if fit.tests:
        yield f"Joint Wald tests: {_tests_text(fit.tests, labels)}."
    if fit.proportional_hazards:
        yield f"Tests of proportional hazards: {_tests_text(fit.proportional_hazards, labels)}."
    if fit.performance:  # the notes have the AUC
        yield f"The apparent Brier score is {fit.performance.brier:.3f}."


def _tests_text(tests: Sequence[JointTest], labels: Mapping[str, str]) -> str:
    return "; ".join(f"{labels.get(test.term, test.term)} ({p_text(test.p)})" for test in tests)
