"""The format of a masked round follows from the previous sum."""

from murmur.protocol.messages import Kind
from murmur.protocol.recipe import parse_recipe
from murmur.rounds.masked_format import UNKNOWN_SUM, MaskedFormat, PreviousSum, choose_format

RECIPE = parse_recipe({"name": "test", "task": "t"})
COHORT = ("a", "b", "c")
KNOWN_SUM = PreviousSum(1000, COHORT, shifts=(3, 4))


def format_of(previous: PreviousSum, kind: Kind = Kind.TRAIN) -> MaskedFormat:
    return choose_format(RECIPE, kind, COHORT, previous)


def test_the_ring_is_wide_until_a_sum_has_shown_the_weights_and_scales():
    assert format_of(UNKNOWN_SUM) == MaskedFormat(wide=True)
    later = format_of(KNOWN_SUM)
    assert later.total_weight >= 1000
    assert later._replace(total_weight=0) == MaskedFormat(shifts=(3, 4))
    assert format_of(KNOWN_SUM, kind=Kind.EVALUATE) == MaskedFormat()
