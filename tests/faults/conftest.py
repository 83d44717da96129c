import random
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ..seed import SEED
from .federation import SITES, Coordinator, Federation


@pytest.fixture
def draw() -> random.Random:
    return random.Random(SEED)


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """The three agents, started once for each file. Idle agents would slow down all later tests."""
    federation = Federation(tmp_path_factory.mktemp("sites"))
    federation.rest()
    federation.start(*SITES)
    yield federation
    federation.close()


@pytest.fixture
def federation(agents: Federation, request: pytest.FixtureRequest) -> Iterator[Federation]:
    """The agents, disconnected after the test; their logs are printed if it fails."""
    agents.rest()
    yield agents
    agents.rest()
    for name in agents.doors:
        print(f"== {name}\n{agents.log(name)[-2500:]}")


@pytest.fixture(scope="module")
def lasting(tmp_path_factory: pytest.TempPathFactory, agents: Federation) -> Iterator[Coordinator]:
    """A coordinator shared by the tests of a module that do not end it."""
    one = Coordinator(tmp_path_factory.mktemp("lasting") / "coordinator", port=free_port())
    agents.know(one.url)
    yield one.start()
    assert one.end() == 0
    print(f"== coordinator\n{one.log[-4000:]}")


@pytest.fixture
def coordinator(tmp_path: Path, federation: Federation) -> Iterator[Callable[..., Coordinator]]:
    """Creates coordinators that know the agents; each ends with the test."""
    made: list[Coordinator] = []

    def make(name: str = "coordinator", *, known: bool = False, **options: object) -> Coordinator:
        new = Coordinator(tmp_path / name, port=free_port(), **options)
        if not known and not any(other.url == new.url for other in made):
            federation.know(new.url)
        made.append(new)
        return new

    yield make
    for one in made:
        if one.running:
            one.kill()
        print(f"== {one.data.name}\n{one.log[-4000:]}")


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
