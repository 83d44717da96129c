"""Chooses the sites of an evaluation, such that it reveals no site's results or totals without its agreement."""

import json
from collections.abc import Collection
from typing import NamedTuple

from murmur.privacy.subtraction import revealed, revealed_by_evaluation
from murmur.protocol.errors import Conflict, OperatorError
from murmur.protocol.evaluation.question import Question, Request
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.system.commands import command_line
from murmur.protocol.totals_answers import Answer, known_to_coordinator, known_to_readers
from murmur.protocol.views.registry import LineageView

from ..core.waits import why_absent
from ..store import Store


class ChosenSites(NamedTuple):
    """The sites of an evaluation.

    Attributes:
        pooled: Those whose test data is pooled, sorted.
        external: Those that only report by name, sorted.
        left_out: Those that would take part by default and can't, each with the reason.
    """

    pooled: list[str]
    external: list[str]
    left_out: dict[str, Reason]


class EvaluationSites:
    """The sites that could evaluate a request's models, and what is known about them, at one moment."""

    def __init__(self, store: Store, request: Request, task: str) -> None:
        self._store = store
        self._request = request
        self._task = task
        self._sites = {site.name: site for site in store.sites.all() if task in site.tasks}
        self._answers = store.totals_answers.by_site()
        self._task_pools = store.evaluations.pools(task)  # the newest first
        # The measured model comes last.
        self._histories = [store.evaluations.history(model) for model in (request.against, request.model) if model]

    def choose(self, origin: LineageView | None) -> ChosenSites:
        """Return the requested sites, or else the usual ones, as far as they can take part.

        By default, the sites that measured the version are pooled, and those that its run held out are external. A
        model that no real run of this task has made (`origin` is None) is measured at the sites of the task's last
        pooled evaluation, or else at all sites with the task.

        Raises:
            OperatorError: A requested site is not approved or lacks the task, or too few sites would be pooled.
            Conflict: Every choice would reveal a site's results or totals.
        """
        request = self._request
        if unknown := sorted({*(request.sites or ()), *(request.external or ())} - self._sites.keys()):
            choices = ", ".join(self._sites)
            raise OperatorError(
                f"{unknown[0]} is not an approved site with the task {self._task}: choose from {choices}"
            )

        # A site that the request pools is not external by default, and an external site is never pooled.
        usual_pool, usual_external = self._usual_sites(origin)
        external = usual_external - {*(request.sites or ())} if request.external is None else set(request.external)
        wanted_pool = (usual_pool if request.sites is None else set(request.sites)) - external

        if not wanted_pool and external & self._sites.keys():  # there are only external sites
            pool = wanted_pool
        elif request.sites is None:
            pool = self._adapted(wanted_pool, external, origin)
        else:
            pool = self._checked(wanted_pool, origin)

        left_out = {name: why for name in sorted(wanted_pool - pool) if (why := self._why_missing(name))}
        if request.external is None:
            missing = {name: why for name in sorted(external) if (why := self._why_missing(name))}
            # Without pooled sites, the evaluation can only wait for an absent one.
            left_out |= {name: why for name, why in missing.items() if pool or name not in self._sites}
        return ChosenSites(sorted(pool), sorted(external - left_out.keys()), left_out)

    def with_history(self, question: Question) -> Question:
        """Return a question with the record of its model's earlier results, and of what the sites have agreed to.

        Raises:
            Conflict: Another evaluation of either model is unfinished, or a subtraction would reveal the results of too
                few sites that have not agreed to that.
        """
        for history in self._histories:
            if history.running:
                raise Conflict(f"{history.running} is measuring this model: wait for it, or stop it")

        pool = set(question.pooled(question.cohort))
        exposed = self._exposed_results(pool)
        if exposed - known_to_readers(self._answers):
            raise self._refusal(pool, origin=None)

        history = self._histories[-1]
        is_first = pool and not self._task_pools
        record = {
            "sites": tuple(sorted(pool)),
            "groups": history.groups,
            "named": history.named,
            "exposed": tuple(sorted(exposed)),
            "first_answers": self._answers_in_effect(pool) if is_first else {},
        }
        return question.model_copy(update=record)

    def _usual_sites(self, origin: LineageView | None) -> tuple[set[str], set[str]]:
        """Return the sites that are pooled by default, and the external ones, also if they have left since."""
        if origin:
            cohort = origin.run.recipe.cohort
            # The sites that measured the version; else those that trained it; else all that its recipe allows.
            return set(origin.sites or origin.version.who or cohort.among([*self._sites])), set(cohort.hold_out)
        if last_evaluation := self._store.evaluations.last_pooled(self._task):
            return set(last_evaluation.sites or ()), set(last_evaluation.external or ())
        return set(self._sites), set()

    def _adapted(self, usual: set[str], external: set[str], origin: LineageView | None) -> set[str]:
        """Return the allowed pool that is nearest to the usual one. Raises like `choose`."""
        remaining = usual & self._sites.keys()
        if len(remaining) < MIN_SITES <= len(usual):  # newer sites replace those that have left
            remaining = self._sites.keys() - external

        # A site that has not agreed is waited for, because a pool without it would bind later evaluations.
        agreed = known_to_coordinator(self._answers)
        without_absent = {name for name in remaining if name not in agreed or not self._why_missing(name)}
        last_pools = [set(pool) for pool in self._task_pools[:1] if external.isdisjoint(pool)]

        allowed_pools = filter(self._is_allowed, (without_absent, remaining, *last_pools))
        return next(allowed_pools, None) or self._checked(remaining, origin)

    def _checked(self, pool: set[str], origin: LineageView | None) -> set[str]:
        """Return the pool if it is allowed. Raises like `choose`."""
        if len(pool) < MIN_SITES:
            raise OperatorError(
                f"pooled figures need {MIN_SITES} sites, not {len(pool)}: add sites with --site, or get the results "
                "that sites share with --only-external --external SITE"
            )
        if not self._is_allowed(pool):
            raise self._refusal(pool, origin)
        return pool

    def _is_allowed(self, pool: set[str]) -> bool:
        """Return whether a pool has enough sites, all approved, and reveals nothing that a site has not agreed to."""
        if len(pool) < MIN_SITES or not pool <= self._sites.keys():
            return False
        return not self._unagreed_totals(pool) and self._exposed_results(pool) <= known_to_readers(self._answers)

    def _exposed_results(self, pool: Collection[str]) -> set[str]:
        """Return the sites whose results would follow from the pool's and the earlier ones of either model."""
        exposed = set[str]()
        for history in self._histories:
            question = Question(model=self._request.model, sites=(*pool,), groups=history.groups, named=history.named)
            exposed.update(revealed_by_evaluation(question))
        return exposed

    def _unagreed_totals(self, pool: set[str]) -> dict[str, set[str]]:
        """Return the pooled sites that would refuse the sum by their own journals, each with those it protects."""
        refusals: dict[str, set[str]] = {}
        for name in sorted(pool & self._sites.keys()):
            site = self._sites[name]
            known_pools = [earlier for earlier in self._task_pools if name in earlier]
            agreed = known_to_coordinator(self._answers, site.policy.totals_agreed)
            if protected := revealed(known_pools, [pool], agreed=agreed, strict=True):
                refusals[name] = protected
        return refusals

    def _answers_in_effect(self, pool: set[str]) -> dict[str, Answer]:
        """Return each pooled site's answer, where being in everyone's `totals_agreed` counts as "yes"."""
        policies = [frozenset(site.policy.totals_agreed) for name, site in self._sites.items() if name in pool]
        agreed = known_to_readers(self._answers, frozenset[str].intersection(*policies) if policies else ())
        return {name: "yes" if name in agreed else self._answers.get(name, "unanswered") for name in sorted(pool)}

    def _why_missing(self, name: str) -> Reason | None:
        """Return why a site can't take part now; None if it can."""
        if site := self._sites.get(name):
            return why_absent(site)
        return Why.TASK_MISSING(task=self._task) if name in self._store.clients.active() else Why.REVOKED()

    def _refusal(self, pool: set[str], origin: LineageView | None) -> Conflict:
        """Return the error for a pool that is not allowed, with its cause and the simplest remedy."""
        refusers = self._unagreed_totals(pool)
        protected = set[str]().union(*refusers.values())
        exposed = self._exposed_results(pool) - known_to_readers(self._answers)
        sites = protected | exposed
        if exposed >= protected:
            cause = f"subtracting this model's earlier results would reveal those of {_joined(sites)}"
        else:
            cause = f"subtracting this task's earlier evaluations would reveal the totals of {_joined(sites)}"

        earlier_pools = map(set, (*self._histories[-1].groups, *self._task_pools[:1]))
        # Asking is no remedy if a site has left, or has already said no.
        can_be_asked = all(name in self._sites and self._answers.get(name) != "no" for name in sites)
        new_pool = self._pool_for_new_model(pool)

        if usable_pool := next(filter(self._is_allowed, earlier_pools), None):
            remedy = f"pool the same sites as before ({_joined(usable_pool)}){self._how_to_add(pool - usable_pool)}"
        elif origin and new_pool and not can_be_asked:
            command = _one_more_round(origin, new_pool)
            advice = f"{cause}: train one more round with {_joined(new_pool)}, and evaluate that run"
            return Conflict(f"{advice}: `{command}`", advice=advice, command=command)
        elif sites <= self._sites.keys():
            remedy = _ask_to_agree(sites, "yes" if exposed else "coordinator")
        elif protected:
            remedy = f"if {_joined(protected)} agrees, add it to policy.totals_agreed at each site"
        else:
            remedy = "evaluate a model that only the remaining sites have measured"
        return Conflict(f"{cause}: {remedy}")

    def _pool_for_new_model(self, pool: set[str]) -> set[str]:
        """Return those of these sites that could evaluate a model that only they have measured; empty if too few."""
        remaining = pool & self._sites.keys()
        remaining -= set[str]().union(*self._unagreed_totals(remaining).values())
        return remaining if len(remaining) >= MIN_SITES and not self._unagreed_totals(remaining) else set()

    def _how_to_add(self, names: set[str]) -> str:
        """Return the end of a remedy, which says how to get the results of sites that can't be pooled."""
        if silent := (names & self._sites.keys()) - known_to_readers(self._answers):
            return f", or {_ask_to_agree(silent, 'yes')}"
        return ", and name other sites with --external" if names else ""


def _ask_to_agree(sites: Collection[str], answer: Answer) -> str:
    return f"ask {_joined(sites)} to agree with `{command_line('murmur', 'client', 'totals', answer)}`"


def _one_more_round(origin: LineageView, sites: Collection[str]) -> str:
    """Return the command for a run of one round with these sites, from the newest version of a version's run."""
    run = origin.run
    changes = ["--set", "rounds=1", "--set", f"cohort.clients={json.dumps(sorted(sites), separators=(',', ':'))}"]
    if run.recipe.cohort.min > len(sites):
        changes += ["--set", f"cohort.min={len(sites)}"]
    return command_line("murmur", "run", "clone", run.id, *changes, init=f"{run.id}@{run.version}")


def _joined(sites: Collection[str]) -> str:
    return ", ".join(sorted(sites))
