"""A Python caller's arguments become a question, or an error that names the wrong one."""

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.questions import FitQuestion, StatsQuestion, SurvivalQuestion, question_from_arguments


@pytest.mark.parametrize("times", [[30, 60], (30.0, 60.0), range(30, 90, 30), np.array([30, 60])])
def test_any_sequence_stands_for_a_list(times: object):
    question = question_from_arguments(SurvivalQuestion, formula="Surv(days, died) ~ 1", times=times)
    assert question == SurvivalQuestion(formula="Surv(days, died) ~ 1", times=[30.0, 60.0])


def test_none_stands_for_the_default():
    assert question_from_arguments(StatsQuestion, by=None, columns=None) == StatsQuestion()


def test_a_wrong_type_is_an_error_of_the_operator():
    with pytest.raises(OperatorError, match="the question, event: Input should be a valid string"):
        question_from_arguments(FitQuestion, formula="ill ~ age", event=1)
