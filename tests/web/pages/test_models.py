"""The registry's pages: aliases with their history, promotion and rollback by admins only, and the model card."""

import re

import pytest
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.views import PrivacyView
from murmur.protocol.views.registry import LineageView, VersionRef
from murmur.web.run.model_card import model_card

from ..federation import Federation, sha
from ..markup import Tags, text_of

MODEL = "/models/named/heart-disease"
RUN = "/runs/heart-disease/versions"
SPENT = PrivacyView(
    value=4.37, delta=1e-5, unit="client", accountant="rdp", assumptions=("the coordinator is trusted",), spent=17
)


def test_an_admin_promotes_a_version_and_the_model_says_who_and_what_was_before(
    admin: TestClient, federation: Federation
) -> None:
    answer = admin.post(f"{RUN}/17/promote", data={"alias": "production"})
    assert (answer.status_code, answer.headers["location"]) == (303, MODEL)
    page = text_of(admin.get(MODEL).text)
    assert re.search(r"production Version 17 heart-disease \w+ .*? by ada Roll back to version 16 : production", page)
    assert "production" in text_of(admin.get("/models").text)
    told = federation.last_event
    assert (told.kind, told.data["alias"], told.data["version"]) == ("alias", "production", 17)
    assert "heart-disease: version 17 promoted to production by ada" in text_of(admin.get("/activity").text)


def test_one_press_rolls_back_and_the_same_press_again_does_not(admin: TestClient, console: Service) -> None:
    console.promote("heart-disease", 17, "production", "ada")
    page = Tags(admin.get(MODEL).text)
    hidden = [(a["name"], a["value"]) for a in page.all("input") if a.get("type") == "hidden" and a["name"] != "back"]
    hidden = hidden[:2]
    assert hidden == [("alias", "production"), ("seen", "3")]
    assert [a["action"] for a in page.all("form")].count(f"{MODEL}/rollback") == 1  # staging has no previous version
    assert admin.post(f"{MODEL}/rollback", data=dict(hidden)).status_code == 303
    assert str(console.aliases("heart-disease")[0].version) == "heart-disease@16"
    again = admin.post(f"{MODEL}/rollback", data=dict(hidden))
    assert again.status_code == 409 and "reload and try again" in again.text
    assert "Undo: point production to heart-disease@17 again" in text_of(admin.get(MODEL).text)
    assert str(console.aliases("heart-disease")[0].version) == "heart-disease@16"


def test_an_alias_is_removed_once_and_its_history_stays(admin: TestClient, console: Service) -> None:
    forms = [a["action"] for a in Tags(admin.get(MODEL).text).all("form")]
    names = [a.alias for a in console.aliases("heart-disease")]
    assert forms.count(f"{MODEL}/remove") == len(names)
    for alias in names:
        wanted = {"alias": alias, "seen": next(a.n for a in console.aliases("heart-disease") if a.alias == alias)}
        assert admin.post(f"{MODEL}/remove", data=wanted).status_code == 303
        assert admin.post(f"{MODEL}/remove", data=wanted).status_code == 404
    page = text_of(admin.get(MODEL).text)
    assert "No alias yet" in page and re.search(r"staging removed nothing ada", page)
    assert "heart-disease: staging removed by ada (was version" in text_of(admin.get("/activity").text)


def test_a_viewer_sees_what_a_rollback_would_lead_to_and_may_not(viewer: TestClient, console: Service) -> None:
    before = console.alias_history("heart-disease")
    assert "Roll back" not in viewer.get(MODEL).text and "Version 12" in viewer.get(MODEL).text
    assert "Promote" not in viewer.get(f"{RUN}/17").text
    assert viewer.post(f"{RUN}/17/promote", data={"alias": "production"}).status_code == 403
    for move in ("rollback", "remove"):
        assert viewer.post(f"{MODEL}/{move}", data={"alias": "production", "seen": 2}).status_code == 403
    assert console.alias_history("heart-disease") == before


@pytest.mark.parametrize("alias", ["37", "Production", "a b", "", "<script>", "x" * 65])
def test_an_invalid_alias_is_refused(admin: TestClient, console: Service, alias: str) -> None:
    before = console.alias_history("heart-disease")
    assert admin.post(f"{RUN}/17/promote", data={"alias": alias}).status_code == 422
    assert console.alias_history("heart-disease") == before


@pytest.mark.parametrize("path", ["/models/named/none", f"{RUN}/99", f"{RUN}/{1 << 70}", f"{RUN}/99/card.md"])
def test_what_is_not_there_is_not_found(admin: TestClient, path: str) -> None:
    assert admin.get(path).status_code == 404


def test_the_page_of_a_version_shows_its_aliases_and_its_lineage(admin: TestClient, console: Service) -> None:
    page = text_of(admin.get(f"{RUN}/16").text)
    assert "Version 16 production" in page
    lineage = console.lineage("heart-disease", 16)
    for digest in (sha("heart-disease", 16), lineage.code, lineage.recipe):
        assert len(digest) == 64 and digest[:12] in page
    spent, total = (console.lineage("heart-first-try", n).privacy.value for n in (2, 3))
    page = text_of(admin.get("/runs/heart-first-try/versions/2").text)
    assert spent < total and f"Privacy spent by then epsilon {spent:.3g} at delta 1e-05, client-level, by RDP" in page


def test_the_card_is_downloaded_as_markdown(admin: TestClient) -> None:
    answer = admin.get(f"{RUN}/17/card.md")
    assert answer.headers["content-type"] == "text/markdown; charset=utf-8"
    assert answer.headers["content-disposition"] == "attachment"
    assert answer.text.startswith("---\nlicense: unknown\n") and "# heart-disease, version 17" in answer.text


def card_of(console: Service, n: int = 17, licence: str = "", **changes: object) -> str:
    return model_card(console.lineage("heart-disease", n).model_copy(update=changes), licence=licence)


def facts_of(card: str) -> dict[str, str]:
    """The key-value pairs of a card's header."""
    head = card.split("---\n")[1]
    return dict(line.strip().split(": ", 1) for line in head.splitlines() if ": " in line)


def test_a_card_states_identity_origin_metrics_and_limits(console: Service) -> None:
    card = card_of(console)
    facts = facts_of(card)
    assert facts["sha256"] == f'"{sha("heart-disease", 17)}"' and facts["parent"] == f'"{sha("heart-disease", 16)}"'
    assert (facts["license"], facts["version"], facts["contributors"]) == ("unknown", "17", "4")
    assert "4 sites trained on data of their own" in card
    assert "| contributors | 4 in all rounds up to this one; in this one 3 of 4 asked |" in card
    assert "epochs per round 2, optimizer SGD, lr 0.05, batch" in card
    assert "masked: the coordinator could read their sum" in card
    assert "| accuracy | 0.803 | 720 |" in card  # 303 + 294 + 123 examples
    assert "No differential privacy" in card and "Fairness: no figures" in card
    assert "The run had not ended" in card and "1 site asked for this round is not in it" in card
    assert "Not stated." in card
    assert "When this card was written, `staging` pointed at this version." in card


def test_no_client_is_named_in_a_card(console: Service) -> None:
    lineage = console.lineage("heart-disease", 17)
    assert lineage.version.who and lineage.version.missing
    assert not [
        name for name in ("cleveland", "hungarian", "switzerland", "va") if re.search(rf"\b{name}\b", card_of(console))
    ]


def test_an_epsilon_in_a_card_comes_with_its_assumptions_and_the_runs_total(console: Service) -> None:
    run = console.run("heart-disease").run.model_copy(update={"privacy": SPENT.model_copy(update={"value": 5.5})})
    card = card_of(console, privacy=SPENT, run=run)
    assert "epsilon 4.37 at delta 1e-05, client-level, by RDP, after 17 sums" in card
    assert "- the coordinator is trusted" in card
    assert "later versions as well has: epsilon 5.5 at delta" in card
    local = run.model_copy(update={"privacy": None, "recipe": run.recipe.model_copy(update={"dp": Dp(mode="local")})})
    assert "epsilon is in its own ledger" in card_of(console, run=local)


def test_the_card_of_a_first_version_does_not_promise_that_it_is_free_of_data(console: Service) -> None:
    card = card_of(console, 0)
    assert "does not know whether any data went into it" in card and "nothing: it is what the run started from" in card
    inherited = card_of(console, 0, origin=VersionRef(run="pilot", n=9))
    assert "It is `pilot@9`, and can reveal as much" in inherited and "What pilot@9 had spent before" in inherited
    assert "data is in it" not in card + inherited


def test_the_card_of_a_simulation_does_not_say_that_the_data_stayed_at_its_sites(console: Service) -> None:
    run = console.run("heart-disease").run
    assert "stayed where it is" in card_of(console, run=run)
    simulated = card_of(console, run=run.model_copy(update={"simulation": {"clients": 4}}))
    assert "one machine had the data of 4 simulated clients" in simulated and "stayed" not in simulated


def test_the_card_of_a_script_says_how_its_metrics_are_weighted(console: Service) -> None:
    provenance = Provenance(profile=TaskProfile(kind=InputKind.SCRIPT))
    run = console.run("heart-disease").run.model_copy(update={"provenance": provenance})
    card = card_of(console, run=run)
    assert "| metric | value | weight |" in card
    assert "`train_loss` by the batches" in card
    assert "by the batches" not in card_of(console)


def test_a_licence_is_an_identifier_and_nothing_else(console: Service) -> None:
    card = card_of(console, licence="apache-2.0")
    assert "license: apache-2.0\n" in card and card.endswith("## Licence\n\napache-2.0\n")
    for wrong in ("mit\nmalicious: true", "x" * 65, "{a}", "a b"):
        with pytest.raises(OperatorError, match="not a licence identifier"):
            card_of(console, licence=wrong)


def test_a_failed_run_is_a_limit(console: Service) -> None:
    found: LineageView = console.lineage("heart-first-try", 3)
    assert "- The run was not brought to its end: it failed." in model_card(found)


def test_two_versions_are_compared_by_metrics_settings_and_clients(viewer: TestClient) -> None:
    page = text_of(viewer.get("/models/difference?old=heart-disease@16&new=heart-disease@17").text)
    assert re.search(r"Accuracy 0\.\d+ 0\.\d+ [+−]0\.\d+", page)
    assert "The recipes are identical." in page and "Only in version 16: va" in page
    other = viewer.get("/models/difference?old=heart-pilot@12&new=heart-disease@17").text
    assert "<code>secure.on</code>" in other
    assert viewer.get("/models/difference?old=heart-pilot&new=heart-disease@17").status_code == 422
    assert viewer.get("/models/difference?old=none@1&new=heart-disease@17").status_code == 404


def test_a_removed_alias_can_be_restored(admin: TestClient, console: Service) -> None:
    console.remove_alias("heart-disease", "staging", "ada")
    page = admin.get(MODEL).text
    assert "Undo: point staging to heart-disease@17 again" in text_of(page)
    assert admin.post(f"{RUN}/17/promote", data={"alias": "staging"}).status_code == 303
    assert "Undo" not in admin.get(MODEL).text


@pytest.mark.slow
def test_clients_that_are_online_come_first_and_are_filtered_by_task(
    viewer: TestClient, federation: Federation
) -> None:
    def names(query: str) -> list[str]:
        return re.findall(r'<th scope="row"><a href="/clients/([^"]+)"', viewer.get(f"/clients{query}").text)

    federation.add_client("aachen", online=False)
    federation.add_client("zurich", tasks=("fraud",))
    everybody = names("")
    assert everybody[-1] == "old-clinic" and everybody.index("zurich") < everybody.index("aachen")
    assert names("?task=fraud") == ["zurich"] and names("?name=AACH") == ["aachen"]
    for n in range(60):
        federation.add_client(f"more-{n}")
    assert len(names("")) == 50 and len(names("?page=2")) == len(everybody) + 10
