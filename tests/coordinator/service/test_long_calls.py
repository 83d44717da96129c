"""Calls that outlast a request: the result is there when the caller asks again."""

import sys

import pytest

from murmur.coordinator.service.long_calls import LongCalls


def test_a_result_that_arrives_as_the_wait_ends_is_not_an_error():
    interval = sys.getswitchinterval()
    calls = LongCalls(wait_s=0)
    sys.setswitchinterval(1e-6)  # lets work end between any two steps of the caller
    try:
        assert {calls.result(f"{n}", lambda: "done") for n in range(150)} <= {"done", None}
    finally:
        sys.setswitchinterval(interval)
        calls.close()


def test_an_exception_of_the_work_is_raised_once():
    calls = LongCalls()

    def fail() -> None:
        raise TimeoutError("of the work itself")

    with pytest.raises(TimeoutError, match="itself"):
        calls.result("a", fail)
    assert calls.result("a", lambda: "again") == "again"
    calls.close()
