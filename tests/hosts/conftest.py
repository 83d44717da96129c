from collections.abc import Iterator
from pathlib import Path

import pytest

from .network import Network, why_unavailable


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    if reason := why_unavailable():
        pytest.skip(reason)
    network = Network(tmp_path)
    yield network
    network.close()
    for name, host in network.hosts.items():
        for log in host.home.glob("*.log"):
            print(f"== {name} {log.name}\n{log.read_text()[-1500:]}")
