"""The attempts at round 0 in which the sites of `auto` add up their examples. `privacy.counting` has the masks."""

from collections.abc import Iterator, Sequence

from murmur.privacy.counting import total_of
from murmur.privacy.subtraction import may_show_counts
from murmur.protocol.encoding import b64, canonical_json, sha256_hex
from murmur.protocol.errors import PeerError
from murmur.protocol.metrics import listed_sites
from murmur.protocol.preparation import Counting, ExampleCount, PreparationAnswer
from murmur.protocol.reasons import Why, listed
from murmur.protocol.recipes.pace import rounded_examples
from murmur.protocol.recipes.sites import sites_with_task

from ..store import Store
from ..store.attempts import Attempt
from ..store.preparations import Counted, Progress
from .assigning import ask_in_round_0, may_compare
from .cohort_draw import Cohort
from .cohorts import Candidates
from .wakeups import Hub

TRIES = 2  # after so many failures of a site, the others count without it


def ask_for_count(
    store: Store, hub: Hub, attempt: Attempt, progress: Progress, candidates: Candidates, cohort: Cohort
) -> bool:
    """Ask the sites that round 1 would have for their shares of the count, and return whether they were asked."""
    if checking := candidates.about_to_be_ready():
        store.rounds.explain(attempt.key, Why.CHECKS_AWAITED(clients=listed(checking)))
        return False

    sites = _without_failing_sites(store, attempt, [*cohort.asked])
    identities = store.clients.identities(sites) if attempt.recipe.secure.on else {}
    counting = Counting(attempt=attempt.key.attempt, keys={name: b64(key) for name, key in identities.items()})
    # A script starts for the count, and must know by then whether it will compare its first weights.
    creates_model = progress.terms.has_weights or not (progress.model or progress.terms.has_model)
    compares = creates_model and may_compare(attempt.recipe, sites)
    store.rounds.store_progress(attempt.key, progress.with_terms(counting=counting, may_compare=compares))
    return ask_in_round_0(store, hub, attempt, sites)


def add_up(store: Store, attempt: Attempt, answers: Sequence[PreparationAnswer]) -> Counted:
    """Return the result of a count. Sites only get the exact total if the run's metrics could show it too.

    Raises:
        PeerError: A share is missing or invalid.
    """
    shares = [answer.count for answer in answers if answer.count is not None]
    total = total_of(shares)
    if len(shares) != len(attempt.parts) or total > len(shares) * attempt.recipe.strategy.weight_cap:
        raise PeerError("a site has sent no valid share of the count")

    sites = listed_sites(attempt.cohort)
    is_exact = not attempt.recipe.secure.on or may_show_counts(sites, _shown_groups(store, attempt), first=True)
    salt = sha256_hex(canonical_json([attempt.key, [*map(str, shares)]]))
    count = ExampleCount(examples=total if is_exact else rounded_examples(total), salt=salt)
    return Counted(count=count, sites=attempt.cohort, is_exact=is_exact)


def can_count_without_lost(store: Store, attempt: Attempt) -> bool:
    """Return whether a failed count would succeed without the sites that it has lost, as a round would."""
    answered = store.rounds.load(attempt.key).uploaded
    return attempt.recipe.min_updates_per_sum <= len(answered) < len(attempt.parts)


def warnings_about_uncounted(store: Store, attempt: Attempt) -> Iterator[str]:
    run = store.runs.view(attempt.key.run)
    sites = {site.id for site in sites_with_task(attempt.recipe, store.clients.all()) if site.info.get("tasks")}
    if uncounted := sorted(sites - {*attempt.cohort, *run.test_only}):
        yield (
            f"auto has planned its steps without the data of {listed(uncounted)}, which could not be counted. To train "
            "as long as on all data, start the run again when every site is ready"
        )


def _without_failing_sites(store: Store, attempt: Attempt, sites: Sequence[str]) -> tuple[str, ...]:
    failures = store.rounds.failures_before_model(attempt.key.run)
    by_reliability = sorted(sites, key=failures.__getitem__)
    needed = attempt.recipe.min_updates_per_sum
    further_sites = (name for name in by_reliability[needed:] if failures[name] < TRIES)
    return tuple(sorted([*by_reliability[:needed], *further_sites]))


def _shown_groups(store: Store, attempt: Attempt) -> set[tuple[str, ...]]:
    return {sites for sites in store.rounds.counted_sites(attempt.recipe.task).values() if sites}
