"""Which processes can share a server that has imported a script's libraries."""

import pytest

from murmur.engine.script.preloading import _key

SKLEARN = (("sklearn.datasets", "load_digits"),)
TRANSFORMERS = (*SKLEARN, ("transformers", ""))


@pytest.mark.parametrize(
    ("imports", "variable", "is_shared"),
    [
        (SKLEARN, "LOCAL_WORLD_SIZE", True),
        (SKLEARN, "HF_HUB_OFFLINE", True),
        (SKLEARN, "OMP_NUM_THREADS", False),
        (TRANSFORMERS, "LOCAL_WORLD_SIZE", True),
        (TRANSFORMERS, "HF_HUB_OFFLINE", False),
    ],
)
def test_a_server_is_shared_unless_its_imports_may_read_a_variable_that_differs(
    imports: tuple[tuple[str, str], ...], variable: str, is_shared: bool
):
    assert (_key(imports, {}) == _key(imports, {variable: "1"})) == is_shared
