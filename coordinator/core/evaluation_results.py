"""Applies the rules of `privacy.site_totals` to an evaluation's result, just before it is stored."""

from dataclasses import replace

from murmur.privacy.site_totals import Published, protect
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.evaluation.question import evaluation_question
from murmur.protocol.evaluation.results import Findings
from murmur.protocol.totals_answers import known_to_readers

from ..store import Store
from ..store.attempts import Attempt, Outcome


def with_protected_findings(store: Store, attempt: Attempt, outcome: Outcome) -> Outcome:
    """Return a round's outcome as it may be published. Only an evaluation's last round changes.

    Only the leader calls this, for one round after the other, so that simultaneous evaluations count for each other.

    Raises:
        PrivacyRefusal: No part of the result may be published.
    """
    question = evaluation_question(attempt.recipe.strategy)
    if not question or not outcome.findings:
        return outcome

    answers = store.totals_answers.by_site()
    if withdrawn := [site for site in question.exposed if answers.get(site) != "yes"]:
        raise PrivacyRefusal("withdrawn", f"{', '.join(withdrawn)} no longer agrees to reveal its results")

    policies = [
        frozenset(site.policy.totals_agreed) for site in store.sites.all() if site.name in (question.sites or ())
    ]
    listed_by_all = frozenset[str].intersection(*policies) if policies else ()
    published = Published(
        evaluations=store.evaluations.finished(attempt.recipe.task)[::-1],
        measured_examples=store.evaluations.measured_examples(question.model, question.against),
        agreed=known_to_readers(answers, listed_by_all),
    )
    findings = protect(Findings.model_validate(outcome.findings), question, published)
    classes = outcome.findings.get("classes", [])
    return replace(outcome, findings=findings.model_dump(mode="json") | {"classes": classes})
