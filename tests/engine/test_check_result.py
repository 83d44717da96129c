"""A warning about a script reaches its author by its code and its place."""

from murmur.engine.task.check_result import warning
from murmur.protocol.script_warnings import Warn


def test_a_warning_has_its_code_and_its_place():
    result = warning(Warn.NOT_MEASURED, "train.py, line 7")
    assert (result.code, result.place) == ("NOT_MEASURED", "train.py, line 7")
