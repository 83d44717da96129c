"""The run page says whom a round waits for, what a failed run failed of, and which version is best."""

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.coordinator.store import tables
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.task_references import SCRIPT
from murmur.protocol.views import Missing
from murmur.web.run import attention

from ..federation import HOSPITALS, START, Federation
from ..markup import text_of

pytestmark = pytest.mark.slow

RUN = "/runs/heart-disease"


def wait_for(federation: Federation, run: str, *silent_s: float, sent: int) -> None:
    """Add a run in whose first round some clients have sent, and others were last heard so many seconds ago."""
    done, late = [f"sent-{n}" for n in range(sent)], [f"late-{n}" for n in range(len(silent_s))]
    for name in sorted({*done, *late}.difference(federation.store.clients.active())):
        federation.add_client(name)
    with federation.earlier(90):
        federation.add_run(run)
        federation.choose(run, *done, *late)
    federation.upload(run, *done)
    for name, seconds in zip(late, silent_s, strict=True):
        with federation.earlier(seconds):
            federation.report(run, name, phase="training")


def test_the_page_names_the_silent_client_first_and_what_follows(admin: TestClient, federation: Federation) -> None:
    wait_for(federation, "enough", 40, sent=3)
    page = admin.get("/runs/enough").text
    said = text_of(page)
    assert "Waiting for late-0, silent for 40 s . It is dropped only once the others have finished." in said
    assert "The round then continues without it." in said
    assert page.index("Waiting for late-0") < page.index('class="hero"')
    wait_for(federation, "few", 40, sent=2)
    said = text_of(admin.get("/runs/few").text)
    assert "Ask the site to check its agent: 2 sites would be left, 3 are needed." in said


def test_the_last_ones_that_others_wait_for_are_named(console: Service, federation: Federation) -> None:
    def wait(run: str = "one", **change: object) -> attention.Wait | None:
        detail = console.run(run)
        return attention.waiting(detail.run.model_copy(update=change), detail.current, START)

    wait_for(federation, "one", 1, sent=3)
    found = wait()
    assert found is not None and (found.who, found.since) == ("late-0", None)
    assert wait(state="paused") is None and wait(state="failed") is None
    wait_for(federation, "half", 1, 1, 1, sent=3)
    assert wait("half") is None, "half of the cohort still works"


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("reason", "change"),
    [
        (Why.SITE_FAILED(error="out_of_memory", why="Training ran out of memory"), "train.micro_batch=16"),
        (Why.SITE_FAILED(error="operator_error", why=Why.LOCAL_PART_DIVERGED(name="w")), "train.lr=0.005"),
        (Why.NO_CONTACT(s=60, state="collecting"), "cohort.patience_s=120"),
        (Why.SITE_REFUSED(refusal="policy_plain", why="secure only"), ""),  # the run is masked already
        (Why.SITE_FAILED(error="task_error", why="KeyError"), ""),
    ],
)
def test_a_failed_run_names_its_first_cause_and_offers_a_change(
    admin: TestClient, reason: str, change: str, federation: Federation
) -> None:
    federation.add_run("doomed")
    federation.choose("doomed", *HOSPITALS)
    federation.fail_client("doomed", "va", reason)
    federation.fail_attempt("doomed", Why.CLIENTS_LEFT(n=2, state="collecting", needed=3), retry=False)
    page = admin.get("/runs/doomed").text
    assert "First failure at va: " in page
    assert ("Retry with" in page) == bool(change)
    for path in ("/runs", "/"):
        assert "va: " in text_of(admin.get(path).text)
    if change:
        address = f"/runs/new?source=doomed&{change}"
        assert address.replace("&", "&amp;") in page
        key, _, value = change.partition("=")
        assert f'value="{value}"' in admin.get(address).text.partition(f'name="{key}"')[2][:400]


def test_without_validation_data_the_newest_version_is_offered_for_promotion(
    admin: TestClient, federation: Federation
) -> None:
    federation.overwrite(tables.result, tables.result.c.run == "heart-disease", best_version=5)
    page = admin.get(RUN).text
    assert page.count('<circle class="best') == 2  # accuracy and loss
    assert f'{RUN}/versions/17#alias">Promote version 17</a>' in page
    assert "Promote the best version" not in admin.get("/models/named/heart-disease").text
    assert page.count("Promote version") == 1


def test_validation_data_choose_the_version_to_promote(admin: TestClient, federation: Federation) -> None:
    federation.add_run("validated", 3, metrics=["loss", "validation.loss"])
    loss = (tables.result.c.run == "validated", tables.result.c.name == "loss")
    federation.overwrite(tables.result, *loss, name="validation.loss", best_version=2)
    assert federation.service.run("validated").run.recommended_version == 2
    assert "Promote the best version" in admin.get("/models/named/validated").text


def test_an_untrained_model_is_never_marked_as_the_best(admin: TestClient, federation: Federation) -> None:
    federation.overwrite(tables.result, tables.result.c.run == "heart-disease", best_version=0)
    for path in (RUN, f"{RUN}/versions/0", "/models?run=heart-disease"):
        page = admin.get(path).text
        assert "Best:" not in page and 'class="pill ok">Best' not in page, path
    for path in ("/runs", "/models", "/models/named/heart-disease", "/runs/compare?id=heart-disease&tab=values"):
        assert "version 0" not in text_of(admin.get(path).text), path


def test_a_comparison_names_a_finished_run_that_has_not_improved(admin: TestClient, federation: Federation) -> None:
    note = "no gain over version 0"
    assert note not in admin.get("/runs/compare?id=heart-pilot").text
    federation.overwrite(tables.result, tables.result.c.run == "heart-pilot", best_version=0)
    assert note in admin.get("/runs/compare?id=heart-pilot").text


def test_the_card_of_a_recipe_lists_every_setting_that_differs_from_its_default(
    admin: TestClient, federation: Federation
) -> None:
    federation.add_run("decayed", train={"optimizer_options": {"weight_decay": 0.005}})
    card = text_of(admin.get("/runs/decayed/recipe").text.partition('id="h-recipe"')[2].partition("</section>")[0])
    assert "strategy.mu 0.1" in card and "train.optimizer_options {weight_decay = 0.005}" in card
    assert "train.warmup" not in card and "dp.mode" not in card
    assert "1 min without contact" in card


@pytest.mark.parametrize(
    ("arguments", "change"),
    [({"lr": 1e30, "epochs": 3}, "args.lr = 0.01"), ({"lr": 0.02}, "args.lr = 0.002"), ({"epochs": 3}, "")],
)
def test_a_diverged_script_is_retried_with_its_own_rate(console: Service, arguments: dict, change: str) -> None:
    run = console.run("heart-disease", rounds=0).run
    cause = Missing(client="va", **reason_fields(Why.SITE_FAILED(error="operator_error", why=Why.DIVERGED(name="w"))))
    of_script = {"code": f"{'a' * 64}:{SCRIPT}", "provenance": None, "arguments": arguments}
    retry = attention.retry(run.model_copy(update={"state": "failed", "cause": cause} | of_script))
    assert (retry.description if retry else "") == change
