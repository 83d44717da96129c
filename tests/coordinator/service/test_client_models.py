"""Which models a site can download."""

import pytest

from murmur.coordinator.service.client_models import contributed_version
from murmur.protocol.errors import NotFound
from murmur.protocol.messages import Failure

from ..harness import PLAIN, Agent, World, plain_round, service


@pytest.mark.slow
def test_a_site_that_missed_the_last_round_gets_no_earlier_version_in_its_place(world: World, agents: list[Agent]):
    run = world.start(**PLAIN, rounds=2)
    plain_round(world, agents, [1] * 4, [1] * 4)

    absent, *others = agents
    world.tick()
    absent.poll()
    world.conversation.fail(absent.name, absent.assignment.id, Failure(fence=1, code="client_error", detail="Key"))
    plain_round(world, others, [2] * 3, [1] * 3)
    service(world).promote(run, 2, "production", by="ada")
    service(world).promote(run, 1, "staging", by="ada")
    model = world.store.runs.view(run).name

    assert contributed_version(service(world), others[0].name, f"{model}@production").n == 2
    assert contributed_version(service(world), absent.name, f"{model}@staging").n == 1
    with pytest.raises(NotFound):
        contributed_version(service(world), absent.name, f"{model}@production")
