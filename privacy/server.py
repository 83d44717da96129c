"""The coordinator's side of one masked round: checks and relays messages, and unmasks the sum.

A session contains the terms and the cohort's identity keys. All messages are arguments, so a coordinator can continue
from its database after a restart. It can't read an update: it sees signed public keys, encrypted shares and masked
vectors, and after the reveal only the keys of those masks that remain in the sum.

    D = elements of the ring vector, A = elements of the auxiliary block
    U1, U2, U3 = clients that sent keys, that distributed shares, whose updates are summed
    u, v = clients' ids, t = the threshold of shares that reconstruct a secret

Source: Bonawitz et al. 2017, "Practical Secure Aggregation", doi:10.1145/3133956.3133982.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from murmur.protocol.encoding import b64
from murmur.protocol.errors import BadRequest, PrivacyRefusal
from murmur.protocol.refusals import refusal
from murmur.protocol.wire import ring_dtype

from . import bodies, keys, shamir
from .bodies import Advert, RevealedShares, Shares, Survivors
from .context import Context
from .graph import Neighbours, dealers_with_too_few_holders, neighbours, select_clients_to_unmask
from .masks import AUX, Array, add_masks


@dataclass(frozen=True, kw_only=True, slots=True)
class Fault:
    """A client whose message was unusable, without preventing the round."""

    client: str
    reason: str
    detail: str


@dataclass(frozen=True, kw_only=True, slots=True)
class _Transcript:
    """The parsed messages of an attempt, up to the list of survivors.

    Attributes:
        adverts: The keys of U1, by client.
        deals: The "shares" messages of U2, by dealer.
        graph: The neighbours of each client.
        session: The digest of the terms and of U1.
        shared: The digest of U2.
        u3: The survivors, sorted.
        u3_set: The survivors as a set.
    """

    adverts: Mapping[str, Advert]
    deals: Mapping[str, Shares]
    graph: Neighbours
    session: bytes
    shared: bytes
    u3: tuple[str, ...]
    u3_set: frozenset[str]

    @property
    def clients_to_unmask(self) -> list[str]:
        """Clients that need a secret reconstructed: of survivors the self mask's, of dropped clients the seed."""
        return select_clients_to_unmask(self.graph, self.deals, self.u3)

    def dealers_of(self, holder: str) -> tuple[set[str], set[str]]:
        """Return the clients whose shares this one holds: the survivors, and those that dropped out."""
        dealers = {u for u in (*self.graph[holder], holder) if u in self.deals}
        return dealers & self.u3_set, dealers - self.u3_set


class ServerSession:
    """The coordinator's part in one attempt: it checks and relays messages, and unmasks the sum.

    Every `check_*` raises BadRequest for a malformed body and PrivacyRefusal for an inconsistent one. The arguments
    `adverts`, `shares`, `agrees` and `reveals` map clients' ids to their messages. Adverts and shares must have been
    checked, and be those that the roster and the inboxes contain once these are sent.

    Args:
        context: The terms of the attempt.
        identities: The Ed25519 public keys with which the cohort's clients enrolled.
    """

    def __init__(self, context: Context, identities: Mapping[str, bytes]) -> None:
        self._context = context
        self._identities = {u: bytes(identities[u]) for u in context.cohort}
        self._digest = context.digest()

    def check_advert(self, client: str, body: str) -> None:
        """Check a client's keys: for these terms, valid, distinct, signed by the enrolled identity."""
        advert = self._parse_advert(client, body)
        keys.check_public(advert.channel, client)
        keys.check_public(advert.mask, client)
        if advert.identity != self._identities[client]:
            raise refusal("changed_key", f"{client} signs with another key than it enrolled with", clients=[client])

    def roster(self, adverts: Mapping[str, str]) -> str:
        """Return all adverts, the same for every client; raise PrivacyRefusal for too few or for a repeated key."""
        self._require_minimum(len(adverts), "clients sent keys")
        parsed = self._parse_adverts(adverts)
        bodies.check_distinct(parsed)
        rows = [advert.fields for advert in parsed.values()]
        return bodies.dump("roster", {"context": self._digest.hex(), "adverts": rows})

    def check_shares(self, client: str, body: str, adverts: Mapping[str, str]) -> None:
        """Check a client's shares: in this session, one encrypted for each neighbour, and a commitment to its own."""
        self._require_member(client, adverts)
        deal = bodies.load_shares(body, self._context.holders)
        self._check_sender(client, deal.fields)

        session, graph = self._session_and_graph(adverts)
        if deal.fields["session"] != session.hex():
            raise refusal("wrong_session", f"{client} dealt shares for other participants", clients=[client])
        if frozenset(deal.sealed) != graph[client] or set(deal.commitments) != {client, *graph[client]}:
            raise BadRequest("shares: every neighbour in the graph of masks must get one, and no other client")

    def inbox(self, client: str, adverts: Mapping[str, str], shares: Mapping[str, str]) -> str:
        """Return the message that forwards the neighbours' shares to a client of U2.

        It has the shares that were encrypted for this client, their commitments, and for every dealer of U2 the digest
        of all its commitments.

        Raises:
            PrivacyRefusal: The client is not in U2, or too few clients or holders of its secrets distributed shares.
        """
        self._require_minimum(len(shares), "clients dealt shares")
        self._require_member(client, shares)
        deals = self._parse_deals(shares)
        session, graph = self._session_and_graph(adverts)
        self._require_threshold(graph, [client], shares)

        dealers = [u for u in deals if u in graph[client]]
        fields = {
            "client": client,
            "session": session.hex(),
            "deals": {u: deal.deal.hex() for u, deal in deals.items()},
            "sealed": {u: b64(deals[u].sealed[client]) for u in dealers},
            "commitments": {u: [b64(commitment) for commitment in deals[u].commitments[client]] for u in dealers},
        }
        return bodies.dump("inbox", fields)

    def survivors(self, adverts: Mapping[str, str], shares: Mapping[str, str], uploaded: Collection[str]) -> str:
        """Return the message that lists U3, the clients whose updates are summed. No later upload may be accepted.

        Raises:
            PrivacyRefusal: A client that uploaded is not in U2, or too few uploaded to unmask the sum.
        """
        clients = sorted(set(uploaded))
        self._require_minimum(len(clients), "updates are in")
        for u in clients:
            self._require_member(u, shares)

        session, graph = self._session_and_graph(adverts)
        shared = self._shared_digest(session, shares)
        self._require_threshold(graph, select_clients_to_unmask(graph, shares, clients), clients)
        return bodies.dump("survivors", {"session": session.hex(), "shared": shared.hex(), "survivors": clients})

    def check_agree(self, client: str, body: str, survivors: str) -> None:
        """Check a client's signature on the list of survivors."""
        u3 = bodies.load_survivors(survivors, self._cohort_size)
        self._require_survivor(client, u3)
        fields = bodies.load(body, "agree", bodies.AGREE_KEYS, members=self._cohort_size)
        self._check_sender(client, fields)
        statement = {key: fields[key] for key in ("client", "session", "survivors")}
        if statement != bodies.agreement(client, u3):
            raise refusal("disagreement", f"{client} signed another list of survivors", clients=[client])

    def signatures(self, client: str, adverts: Mapping[str, str], agrees: Mapping[str, str]) -> str:
        """Return the message with the signatures on U3 of the holders of a client's secrets.

        Raises:
            PrivacyRefusal: Fewer than t of the holders signed, or they signed different lists.
        """
        _, graph = self._session_and_graph(adverts)
        self._require_threshold(graph, [client], agrees)
        holders = [u for u in sorted(agrees) if u in graph[client] or u == client]
        agreements = {u: bodies.load(agrees[u], "agree", bodies.AGREE_KEYS, members=self._cohort_size) for u in holders}

        signed_lists = {(fields["session"], fields["survivors"]) for fields in agreements.values()}
        if len(signed_lists) != 1:
            raise refusal("disagreement", "the clients signed different lists of survivors")
        session, survivors = signed_lists.pop()
        signatures = {u: fields["signature"] for u, fields in agreements.items()}
        return bodies.dump("signatures", {"session": session, "survivors": survivors, "signatures": signatures})

    def check_reveal(
        self, client: str, body: str, adverts: Mapping[str, str], shares: Mapping[str, str], survivors: str
    ) -> None:
        """Check the shares that a client reveals: exactly the requested ones, each matching its dealer's commitment."""
        self._parse_reveal(client, body, self._parse_transcript(adverts, shares, survivors))

    def unmask(
        self,
        *,
        adverts: Mapping[str, str],
        shares: Mapping[str, str],
        survivors: str,
        reveals: Mapping[str, str],
        ring_sum: Array,
        aux_sum: Array,
    ) -> tuple[Fault, ...]:
        """Remove the masks from the sum over U3, in place.

        Args:
            adverts: The adverts of U1.
            shares: The "shares" messages of U2.
            survivors: The message that lists U3.
            reveals: The survivors' "reveal" messages. Invalid ones are skipped.
            ring_sum: The sum of the ring vectors of exactly U3, (D,) words; a memory-mapped file if it is large. In a
                smaller ring, the bits above its own are ignored.
            aux_sum: The sum of the auxiliary blocks of the same clients, (A,) uint64.

        Returns:
            A fault for each client whose reveal was unusable.

        Raises:
            PrivacyRefusal: Fewer than t valid shares of a secret were revealed ("too_few"), or a dealer's shares do not
                match its commitment ("bad_dealer"). The sums are unchanged; the fact `clients` names those responsible.
        """
        ring_type = ring_dtype(self._context.ring_bits)
        for vector, size, dtype in ((ring_sum, self._context.dim, ring_type), (aux_sum, self._context.aux, AUX)):
            if vector.shape != (size,) or vector.dtype != dtype or not vector.flags.writeable:
                raise ValueError(f"expected a writeable ({size},) {dtype}, got {vector.shape} {vector.dtype}")

        masks, faults = self.remaining_masks(adverts=adverts, shares=shares, survivors=survivors, reveals=reveals)
        # Each mask has one key for the auxiliary block and one for the ring vector, and the sign that removes it.
        add_masks([(key.aux, is_added) for key, is_added in masks], aux_sum)
        add_masks([(key.ring, is_added) for key, is_added in masks], ring_sum)
        return faults

    def remaining_masks(
        self, *, adverts: Mapping[str, str], shares: Mapping[str, str], survivors: str, reveals: Mapping[str, str]
    ) -> tuple[list[keys.MaskWithSign], tuple[Fault, ...]]:
        """Return the masks that `unmask` would apply and the faults it would return, for a sum read in pieces."""
        transcript = self._parse_transcript(adverts, shares, survivors)
        revealed, faults = self._valid_reveals(reveals, transcript)
        faulty = [fault.client for fault in faults]
        self._require_threshold(transcript.graph, transcript.clients_to_unmask, revealed, faulty=faulty)
        return self._reconstruct_masks(transcript, revealed), faults

    def listed(self, survivors: str) -> tuple[str, ...]:
        """Return U3, the clients in a list of survivors."""
        return bodies.load_survivors(survivors, self._cohort_size).clients

    # Unmasking

    def _valid_reveals(
        self, reveals: Mapping[str, str], transcript: _Transcript
    ) -> tuple[dict[str, RevealedShares], tuple[Fault, ...]]:
        """Return the shares in the valid reveals, by holder, and a fault for each invalid reveal."""
        revealed: dict[str, RevealedShares] = {}
        faults: list[Fault] = []
        for u in sorted(reveals):
            try:
                revealed[u] = self._parse_reveal(u, reveals[u], transcript)
            except PrivacyRefusal as error:
                faults.append(Fault(client=u, reason=error.reason, detail=error.detail))
            except BadRequest as error:
                faults.append(Fault(client=u, reason=error.code, detail=error.detail))
        return revealed, tuple(faults)

    def _reconstruct_masks(
        self, transcript: _Transcript, revealed: Mapping[str, RevealedShares]
    ) -> list[keys.MaskWithSign]:
        """Return the masks that remain in the sum, each with the sign that removes it.

        These are the survivors' self masks, and the pair masks between each dropped client and the survivors among its
        neighbours. Pair masks between two survivors have cancelled.

        Raises:
            PrivacyRefusal: The shares of some dealers do not reconstruct what they committed to. It names them all.
        """
        masks: list[keys.MaskWithSign] = []
        bad_dealers: list[str] = []
        for u in transcript.clients_to_unmask:
            secret = self._reconstruct_secret(u, transcript, revealed)
            if secret is None:
                dealer_masks = None
            elif u in transcript.u3_set:
                dealer_masks = self._survivor_masks(u, secret, transcript)
            else:
                dealer_masks = self._dropout_masks(u, secret, transcript)

            if dealer_masks is None:
                bad_dealers.append(u)
            else:
                masks += dealer_masks

        if bad_dealers:
            detail = f"the shares that {', '.join(bad_dealers)} dealt do not rebuild what was committed to"
            raise refusal("bad_dealer", detail, clients=bad_dealers)
        return masks

    def _reconstruct_secret(
        self, dealer: str, transcript: _Transcript, revealed: Mapping[str, RevealedShares]
    ) -> bytes | None:
        """Return a survivor's self-mask secret or a dropped client's mask seed; None if the shares give no secret.

        Any t shares reconstruct it, so those of the first t holders that revealed theirs are used.
        """
        survived = dealer in transcript.u3_set
        holders = sorted(v for v in (*transcript.graph[dealer], dealer) if v in revealed)
        shares: dict[int, bytes] = {}
        for v in holders[: self._context.threshold]:
            by_dealer = revealed[v].secrets if survived else revealed[v].seeds
            shares[self._context.position(v)] = by_dealer[dealer]
        return shamir.combine(shares)

    def _survivor_masks(self, u: str, secret: bytes, transcript: _Transcript) -> list[keys.MaskWithSign] | None:
        """Return a survivor's self mask, to be subtracted; None if it committed to another secret."""
        if keys.commit_secret(transcript.session, u, secret) != transcript.deals[u].secret:
            return None
        mask = keys.self_mask(secret, session=transcript.session, shared=transcript.shared, client=u)
        return [(mask, False)]

    def _dropout_masks(self, u: str, seed: bytes, transcript: _Transcript) -> list[keys.MaskWithSign] | None:
        """Return the pair masks of a dropped client with the survivors; None if the seed is not that of its public key.

        Each has the sign that the dropped client would have used, which cancels the survivor's.
        """
        private_key = keys.mask_private(seed, context=self._digest, client=u)
        if keys.public_bytes(private_key) != transcript.adverts[u].mask:
            return None

        masks: list[keys.MaskWithSign] = []
        for v in transcript.u3:
            if v in transcript.graph[u]:
                secret = keys.exchange(private_key, transcript.adverts[v].mask, v)
                mask = keys.pair_mask(secret, session=transcript.session, shared=transcript.shared, first=u, second=v)
                masks.append((mask, u < v))
        return masks

    # Parsing

    @property
    def _cohort_size(self) -> int:
        return len(self._context.cohort)

    def _require_minimum(self, count: int, description: str) -> None:
        if count < self._context.clients_needed:
            raise refusal("too_few", f"{count} {description}, at least {self._context.clients_needed} are needed")

    def _require_threshold(
        self, graph: Neighbours, dealers: list[str], holders: Iterable[str], *, faulty: Sequence[str] = ()
    ) -> None:
        """Raise unless `holders` includes t holders of each dealer's secrets. The refusal blames the `faulty`."""
        lost = dealers_with_too_few_holders(graph, dealers, holders, self._context.threshold)
        if lost:
            names = ", ".join(lost[:5])
            if len(lost) > 5:
                names += ", ..."
            detail = f"fewer than {self._context.threshold} holders are left of the secrets of {names}"
            raise refusal("too_few", detail, clients=faulty)

    def _require_member(self, client: str, participants: Collection[str]) -> None:
        if client not in self._identities or client not in participants:
            raise refusal("not_in_cohort", f"{client!r} takes no part in this step", clients=[client])

    def _require_survivor(self, client: str, survivors: Survivors) -> None:
        if client not in self._identities or client not in survivors.clients:
            raise refusal("left_out", f"{client!r} is not on the list of survivors", clients=[client])

    def _check_sender(self, client: str, fields: Mapping[str, object]) -> None:
        """Raise unless the message names this client and is signed by it."""
        if fields["client"] != client:
            raise BadRequest(f"a message of another client was sent by {client}")
        bodies.check_signature(fields, self._identities[client], client)

    def _parse_advert(self, client: str, body: str) -> Advert:
        self._require_member(client, self._identities)
        if not isinstance(body, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # it comes from outside
            raise BadRequest("advert: the body must be ASCII text")
        advert = _read_advert(body, self._context)
        if advert.client != client:
            raise BadRequest(f"a message of another client was sent by {client}")
        return advert

    def _parse_adverts(self, adverts: Mapping[str, str]) -> dict[str, Advert]:
        return {u: self._parse_advert(u, adverts[u]) for u in sorted(adverts)}

    def _parse_deals(self, shares: Mapping[str, str]) -> dict[str, Shares]:
        return {u: bodies.load_shares(shares[u], self._context.holders) for u in sorted(shares)}

    def _session_and_graph(self, adverts: Mapping[str, str]) -> tuple[bytes, Neighbours]:
        """Return the session's digest, and each client's neighbours in that session."""
        session = _session_digest(self._context, tuple(adverts[u] for u in sorted(adverts)))
        return session, neighbours(session, adverts, self._context.degree)

    def _shared_digest(self, session: bytes, shares: Mapping[str, str]) -> bytes:
        return bodies.shared_digest(session, {u: deal.deal for u, deal in self._parse_deals(shares).items()})

    def _parse_transcript(self, adverts: Mapping[str, str], shares: Mapping[str, str], survivors: str) -> _Transcript:
        """Parse the stored messages, and check that the survivors belong to them, are enough, and are all in U2."""
        u3 = bodies.load_survivors(survivors, self._cohort_size)
        session, graph = self._session_and_graph(adverts)
        shared = self._shared_digest(session, shares)
        if (u3.session, u3.shared) != (session, shared):
            raise refusal("wrong_session", "the list of survivors belongs to other messages")
        self._require_minimum(len(u3.clients), "updates are in")
        for u in u3.clients:
            self._require_member(u, shares)

        return _Transcript(
            adverts=self._parse_adverts(adverts),
            deals=self._parse_deals(shares),
            graph=graph,
            session=session,
            shared=shared,
            u3=u3.clients,
            u3_set=frozenset(u3.clients),
        )

    def _parse_reveal(self, client: str, body: str, transcript: _Transcript) -> RevealedShares:
        """Parse and check a survivor's "reveal" message, and return its shares.

        It must be signed, belong to this session, and have exactly one share for each dealer whose shares the client
        holds: of the self-mask secret if the dealer survived, otherwise of the mask seed. Every share must match its
        dealer's commitment.
        """
        if client not in transcript.u3_set:
            raise refusal("left_out", f"{client!r} is not on the list of survivors", clients=[client])
        fields = bodies.load(body, "reveal", bodies.REVEAL_KEYS, members=self._context.holders)
        self._check_sender(client, fields)
        if fields["session"] != transcript.session.hex():
            raise refusal("wrong_session", f"{client} showed shares of another session", clients=[client])

        revealed = bodies.load_reveal(fields)
        survived, dropped = transcript.dealers_of(client)
        if revealed.secrets.keys() != survived or revealed.seeds.keys() != dropped:
            raise BadRequest(
                "reveal: a share of every survivor's secret and of every dropped client's seed is required"
            )

        # A dealer committed to a pair of shares for each holder, in this order.
        for index, (which, shares) in enumerate((("self", revealed.secrets), ("mask", revealed.seeds))):
            for dealer, share in shares.items():
                commitment = keys.commit_share(transcript.session, dealer, client, which, share)
                if commitment != transcript.deals[dealer].commitments[client][index]:
                    raise refusal("bad_share", f"{client} showed a wrong share of {dealer}'s", clients=[client])
        return revealed


@lru_cache(maxsize=8)  # needed for every message after the roster
def _session_digest(context: Context, adverts: tuple[str, ...]) -> bytes:
    parsed = [_read_advert(body, context) for body in adverts]
    return bodies.session_digest(context.digest(), {advert.client: advert for advert in parsed})


@lru_cache(maxsize=1024)  # a roster is parsed again for every message that depends on the session
def _read_advert(body: str, context: Context) -> Advert:
    fields = bodies.load(body, "advert", Advert.KEYS, members=len(context.cohort))
    return Advert.of(fields, context, context.digest())
