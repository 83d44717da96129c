"""The line in which a site's page says what the coordinator could read in a message."""

from types import SimpleNamespace

from murmur.clients.site.page_content import said_of


def test_a_first_models_report_names_its_metrics():
    assert said_of(SimpleNamespace(kind="profile", said={"metrics": ["loss", "accuracy"]})) == "loss, accuracy"
