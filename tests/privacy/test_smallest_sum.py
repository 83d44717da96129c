"""For up to ten sites: whatever terms they accept and whoever drops out, no smaller sum than they allow can be read.

Real sessions answer a coordinator that omits all of its own checks, and that also receives the uploads of the sites
that it declares dropped. What it can read follows from the shares that the sessions reveal. Sites that drop out after
their upload only take messages away, so it is enough to try the steps up to there.
"""

import copy
import itertools
import json
from collections import Counter, defaultdict
from contextlib import suppress
from functools import cached_property

import numpy as np
import pytest

from murmur.privacy import bodies
from murmur.privacy.client import ClientSession, Policy
from murmur.privacy.graph import neighbours
from murmur.privacy.server import ServerSession
from murmur.protocol.errors import PrivacyRefusal

pytestmark = pytest.mark.slow

SIZES = [*range(3, 6), *(pytest.param(n, marks=pytest.mark.slow) for n in range(6, 11))]


@pytest.fixture(autouse=True)
def signatures_unchecked(monkeypatch):
    """All signatures here are genuine, and checking them would take most of the time. `test_lies.py` forges some."""
    monkeypatch.setattr(bodies, "check_statement", lambda *_: None)


class CarelessServer(ServerSession):
    def _require_minimum(self, *_):
        pass

    def _require_threshold(self, *_):
        pass


class Start:
    """A round up to the shares: `keyed` sites have sent keys and made shares. Several rounds may continue from it."""

    def __init__(self, terms, identity, keyed):
        self.terms = terms
        self.identity = identity
        self.server = CarelessServer(terms, {u: identity(u).public_key().public_bytes_raw() for u in terms.cohort})
        self.sites = {u: ClientSession(terms, u, identity(u), policy=Policy(min_clients=2), known={}) for u in keyed}
        self.adverts = {u: site.advertise() for u, site in self.sites.items()}
        roster = self.server.roster(self.adverts)
        self.shares = answers(keyed, lambda u: self.sites[u].share(roster))


class Round:
    """A round up to the uploads, in which only the shares of `dealers` have arrived."""

    def __init__(self, start, dealers):
        self.terms = start.terms
        self.identity = start.identity
        self.server = start.server
        self.adverts = start.adverts
        self.shares = {u: start.shares[u] for u in dealers if u in start.shares}
        self._agreements = {}
        sites = {u: branch(start.sites[u]) for u in self.shares}

        def upload(u):
            sites[u].open(self.server.inbox(u, self.adverts, self.shares))
            b"".join(sites[u].mask([], weight=1, aux=np.zeros(self.terms.aux, "<u8")))
            return sites[u]

        self.uploaders = answers(self.shares, upload)

    def smallest_readable_sum(self, stories, colluders=()):
        """Return the number of honest sites in the smallest sum that can be read; infinite if there is none.

        `stories` maps each list of survivors to the honest sites that receive it. Colluders sign every list.
        """
        shown = {"self": Counter(), "mask": Counter()}
        for survivors, listeners in stories.items():
            for reveal in self._reveals(survivors, listeners, colluders):
                for secret, counts in shown.items():
                    counts.update(json.loads(reveal)[secret].keys())

        honest = self.uploaders.keys() - set(colluders)
        graph = self._graph
        known = {
            secret: {u for u in self.shares if counts[u] + len(graph[u] & set(colluders)) >= self.terms.threshold}
            for secret, counts in shown.items()
        }

        # A pair mask that the coordinator can't compute only cancels if both uploads are in the sum.
        hidden = self.shares.keys() - known["mask"] - set(colluders)
        groups = [connected(u, graph, hidden) if u in hidden else {u} for u in honest]
        return min((len(group) for group in groups if group <= honest & known["self"]), default=float("inf"))

    @cached_property
    def _graph(self):
        session = json.loads(next(iter(self.shares.values())))["session"]
        return neighbours(bytes.fromhex(session), self.adverts, self.terms.degree)

    def _reveals(self, survivors, listeners, colluders):
        if survivors not in self._agreements:
            self._agreements[survivors] = self._agree(survivors)
        body, sites, signatures = self._agreements[survivors]
        signed = {u: signatures[u] for u in listeners if u in signatures}
        honest_signers = list(signed)

        listed = bodies.load_survivors(body, len(self.terms.cohort))
        for u in set(colluders) & set(survivors):
            signed[u] = bodies.dump_signed("agree", bodies.agreement(u, listed), self.identity(u))
        return answers(
            honest_signers, lambda u: branch(sites[u]).reveal(self.server.signatures(u, self.adverts, signed))
        ).values()

    def _agree(self, survivors):
        """Return the message with this list, the sessions after they got it, and the signatures that they gave."""
        body = self.server.survivors(self.adverts, self.shares, survivors)
        sites = {u: branch(site) for u, site in self.uploaders.items()}
        return body, sites, answers(sites, lambda u: sites[u].agree(body))


def answers(sites, ask):
    """Return the answer of each site that does not refuse."""
    answered = {}
    for u in sites:
        with suppress(PrivacyRefusal):
            answered[u] = ask(u)
    return answered


def branch(site):
    """Return a copy of a session that can be asked something else."""
    other = copy.copy(site)
    other._answers = dict(site._answers)
    other._live_secrets = copy.copy(site._live_secrets)
    return other


def connected(start, graph, among):
    group = {start}
    while more := set().union(*(graph[u] & among for u in group)) - group:
        group |= more
    return group


def subsets(sites, terms):
    """Yield the groups that may remain of these sites. If all mask with each other, only their number matters."""
    sites = sorted(sites)
    for size in range(len(sites), 0, -1):
        if terms.holders == len(terms.cohort):
            yield tuple(sites[:size])
        else:
            yield from itertools.combinations(sites, size)


@pytest.fixture
def strictest(identity):
    """strictest(terms, setting): the largest value of a setting with which a site accepts the terms, or None."""

    def find(terms, setting):
        for value in range(len(terms.cohort) + 1, -1, -1):
            with suppress(PrivacyRefusal):
                policy = Policy(**{"min_clients": 2, setting: value})
                ClientSession(terms, "c00", identity("c00"), policy=policy, known={})
                return value
        return None

    return find


def accepted_terms(n, context, strictest):
    for degree, threshold, min_clients in itertools.product(range(0, n - 1, 2), range(1, n + 1), range(2, n + 1)):
        with suppress(PrivacyRefusal):
            terms = context(n, dim=0, aux=1, degree=degree, threshold=threshold, min_clients=min_clients)
            if strictest(terms, "colluders") is not None:
                yield terms


@pytest.mark.parametrize("n", SIZES)
def test_no_dropouts_leave_a_readable_sum_below_a_sites_minimum(n, context, identity, strictest):
    for terms in accepted_terms(n, context, strictest):
        minimum = strictest(terms, "min_clients")
        readable = []
        for keyed in subsets(terms.cohort, terms):
            start = Start(terms, identity, keyed)
            for dealers in subsets(keyed, terms):
                round_ = Round(start, dealers)
                for survivors in subsets(round_.uploaders, terms):
                    readable.append(round_.smallest_readable_sum({survivors: survivors}))
                    assert readable[-1] >= minimum, (terms, keyed, dealers, survivors)
        assert n in readable  # without dropouts, the round works


@pytest.mark.parametrize("n", SIZES)
def test_no_lie_about_dropouts_reveals_a_site_to_as_many_colluders_as_it_allows(n, context, identity, strictest):
    """Some sites get a list with all sites, the others one that lacks some."""
    for terms in accepted_terms(n, context, strictest):
        everyone = terms.cohort
        round_ = Round(Start(terms, identity, everyone), everyone)
        for colluding in {0, strictest(terms, "colluders")}:
            colluders = everyone[:colluding]
            honest = everyone[colluding:]
            minimum = max(2, strictest(terms, "min_clients") - colluding)

            for survivors in subsets(everyone, terms):
                honest_survivors = [u for u in honest if u in survivors]
                for deceived in subsets(honest_survivors, terms):
                    stories = {everyone: set(honest) - set(deceived)} | {survivors: deceived}
                    assert round_.smallest_readable_sum(stories, colluders) >= minimum, (terms, colluders, stories)


@pytest.mark.parametrize("n", SIZES)
def test_many_different_lists_do_not_add_up_to_more_dropouts_than_one_allows(n, context, identity, strictest):
    """Each site gets a list of its own, which lacks as many of the sites outside a small group as it accepts."""
    for terms in accepted_terms(n, context, strictest):
        everyone = terms.cohort
        round_ = Round(Start(terms, identity, everyone), everyone)
        minimum = strictest(terms, "min_clients")

        times_dropped = dict.fromkeys(everyone[minimum - 1 :], 0)
        stories = defaultdict(list)
        for listener in reversed(everyone):
            least_dropped = sorted(times_dropped.keys() - {listener}, key=lambda u: (times_dropped[u], u))
            dropped = least_dropped[: n - terms.clients_needed]
            for u in dropped:
                times_dropped[u] += 1
            stories[tuple(u for u in everyone if u not in dropped)].append(listener)
        assert round_.smallest_readable_sum(stories) >= minimum, (terms, stories)
