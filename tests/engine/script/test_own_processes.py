"""A script can't train in processes that it starts itself, but it may use them for its data."""

from contextlib import closing
from pathlib import Path

import pytest

from murmur import Script
from murmur.protocol.errors import OperatorError
from tests.scripts import in_release_but, write

pytestmark = pytest.mark.slow

SCRIPT = """
import torch, murmur

def train(rank):
    for epoch in murmur.epochs(range(2), torch.nn.Linear(1, 1), 8):
        pass

if __name__ == "__main__":
    context = torch.multiprocessing.get_context("{method}")
    helper = context.Process(target=print)
    helper.start()
    helper.join()
    {start}
"""


@pytest.mark.parametrize("method", in_release_but("fork", ["fork", "spawn"]))
def test_own_ranks_are_refused(method: str, tmp_path: Path):
    start = "rank = context.Process(target=train, args=[0]); rank.start(); rank.join()"
    script = Script(write(tmp_path, SCRIPT.format(method=method, start=start)))
    with closing(script), pytest.raises(OperatorError, match=r"start its ranks with torch\.multiprocessing\.spawn"):
        script.length()


def test_torchs_spawn_is_the_remedy(tmp_path: Path):
    source = SCRIPT.format(method="fork", start="torch.multiprocessing.spawn(train)")
    with closing(Script(write(tmp_path, source))) as script:
        assert script.length() == (2, "epoch")
