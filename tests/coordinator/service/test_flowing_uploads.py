"""A masked upload names its hash only when it is complete."""

import hashlib
from unittest.mock import Mock

import pytest

from murmur.coordinator.core.garbage import Garbage
from murmur.protocol.errors import BadUpdate
from murmur.protocol.messages import Complete, UploadOffer
from murmur.protocol.tensors import masked_layout

from ..harness import SQLITE_IN_CI, World, masked_up_to, start

pytestmark = SQLITE_IN_CI


class Uploaded:
    """A site that has sent all bytes of an upload without its hash."""

    def __init__(self, world: World) -> None:
        sites = [world.agent(name) for name in "abc"]
        start(world)
        masked_up_to(world, sites, "advert", "share")
        context = sites[0].context()
        layout = masked_layout(context.dim, context.aux, context.ring_bits)
        data = layout.header() + bytes(layout.nbytes)

        self._talk = world.conversation
        self._work = work = sites[0].assignment
        self.sha256 = hashlib.sha256(data).hexdigest()
        self._talk.offer_upload("a", work.id, UploadOffer(fence=work.fence, sha256=None, size=len(data)))
        self._talk.append("a", work.id, work.fence, 0, data)

    def complete(self, sha256: str = "") -> bool:
        return self._talk.complete("a", self._work.id, Complete(fence=self._work.fence, sha256=sha256 or self.sha256))


def test_its_bytes_must_have_that_hash(world: World) -> None:
    with pytest.raises(BadUpdate, match="uploaded bytes hash to"):
        Uploaded(world).complete("1" * 64)


@pytest.mark.parametrize("step", ["finish", "accept_update"])
def test_it_survives_a_crash_and_a_collection_before_it_is_accepted(world: World, monkeypatch, step: str) -> None:
    upload = Uploaded(world)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        owner = world.blobs if step == "finish" else world.store.assignments
        patch.setattr(type(owner), step, Mock(side_effect=SystemExit))
        upload.complete()

    Garbage(world.store, world.blobs).delete_leftover_updates()
    assert upload.complete()
    assert world.blobs.has(upload.sha256)
