"""What a run says about the data that it has trained on."""

from murmur.web.run.training_data import data_warnings

from ...murmur.views import view


def test_only_a_site_with_two_sets_of_rows_has_changed_its_data_during_the_run():
    unchanged = view(training_data={"earlier": ("a",), "r": ("b",)})
    assert [*data_warnings(unchanged)] == []

    changed = view(training_data={"earlier": ("a", "b"), "r": ("b",)})
    assert [*data_warnings(changed)] == ["The training data at b has changed during the run."]
