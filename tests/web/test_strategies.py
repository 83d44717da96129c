"""Names of server strategies on a run's page."""

from starlette.testclient import TestClient

from .federation import Federation


def page(federation: Federation, admin: TestClient, **strategy: object) -> str:
    federation.add_run("other", strategy=strategy)
    answer = admin.get("/runs/other/recipe")
    assert answer.status_code == 200
    return answer.text


def test_a_flower_strategy_is_shown_as_the_server_optimizer(admin: TestClient, federation: Federation) -> None:
    shown = page(federation, admin, flower="fedyogi", flower_options={"eta": 0.05})
    assert "<span>FedAvg with Flower's fedyogi</span>" in shown.replace("&#39;", "'")
    assert "<dt>Server optimizer</dt><dd>Flower's fedyogi, eta 0.05</dd>" in shown.replace("&#39;", "'")


def test_local_algorithms_have_their_names(admin: TestClient, federation: Federation) -> None:
    assert "<span>SCAFFOLD</span>" in page(federation, admin, name="scaffold")
