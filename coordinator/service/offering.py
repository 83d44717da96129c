"""The part of the service for task code that runs offer to sites. The coordinator only stores and passes on text."""

from murmur.protocol.errors import NotFound
from murmur.protocol.evaluation.question import compared_offers
from murmur.protocol.offers import ListedOffer, Offer, OfferAnswer, OfferList
from murmur.protocol.site_code import short_hash

from ..core.wakeups import Hub
from ..store import Store
from ..store.attempts import Attempt


class Offering:
    """The service's operations on offers."""

    _store: Store
    _hub: Hub

    def offer_code(self, offer: Offer, by: str) -> str:
        """Store an offer and return its hash. Sites see it once a run names that as its `task_sha256`."""
        self._store.offers.add(offer, by=by)
        return offer.sha256

    def offered_code(self, sha256: str) -> Offer | None:
        return self._store.offers.find(sha256)

    def offers_for(self, client: str) -> OfferList:
        """Return the offers of the open runs that may choose a site, and others that it has answered."""
        attempts = self._attempts_by_code(client)
        listed = self._store.offers.listed(client, attempts.keys())
        return OfferList(offers=tuple(self._with_run(offer, attempts.get(offer.sha256)) for offer in listed))

    def offer_for(self, client: str, sha256: str) -> Offer:
        """Return an offer's files. Raise NotFound unless an open run offers them to this site."""
        offer = self._store.offers.find(sha256) if sha256 in self._attempts_by_code(client) else None
        if offer is None:
            raise NotFound(f"there is no offer {short_hash(sha256)}")
        return offer

    def answer_offer(self, client: str, sha256: str, answer: OfferAnswer) -> None:
        """Store a site's answer. Raise NotFound unless the site has answered before, or an open run asks it."""
        if not self._store.offers.has_answer(sha256, client) and sha256 not in self._attempts_by_code(client):
            raise NotFound(f"there is no offer {short_hash(sha256)}")
        self._store.offers.answer(sha256, client, answer)
        self._hub.wake_conductor()

    def _attempts_by_code(self, client: str) -> dict[str, Attempt]:
        """Return, by the hash of its code, the attempt of one open run that needs this code and may choose the site."""
        tasks = self._store.clients.tasks_of(client)
        attempts = map(self._store.rounds.head_of, self._store.sites.open_attempts())
        return {
            code: attempt
            for attempt in attempts
            if attempt.recipe.task in tasks and attempt.recipe.cohort.among([client])
            for code in (attempt.recipe.task_sha256, *compared_offers(attempt.recipe.strategy))
            if code
        }

    def _with_run(self, offer: ListedOffer, attempt: Attempt | None) -> ListedOffer:
        if attempt is None:
            return offer
        (run,) = self._store.runs.by_ids([attempt.key.run])
        recipe = attempt.recipe.model_dump(mode="json", exclude={"description", "tags"})
        of_run = {"run": attempt.key.run, "purpose": run.description, "recipe": recipe}
        return offer.model_copy(update=of_run)
