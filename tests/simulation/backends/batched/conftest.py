import pytest

from murmur.simulation.backends.batched.dense import Dense


@pytest.fixture
def without_machine_code(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use torch's operations only; test_dense.py tests the compiled code."""
    monkeypatch.setattr(Dense, "of", lambda *_: None)
