"""The form for starting a run: every setting of a recipe, the same rules, and errors next to their fields."""

import html
import re

import pytest
from fastapi.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.base import Section
from murmur.protocol.recipes.choices import SET_BY_MURMUR
from murmur.protocol.task_references import SCRIPT
from murmur.protocol.views import RunView
from murmur.web.pages import recipe_form
from murmur.web.pages.offered_script import offer_of_upload

from ..federation import HOSPITALS, START, Federation, recipe, sha

MODEL = sha("heart-disease", 17)


def keys(model: type[Section] = Recipe, table: str = "") -> list[str]:
    found: list[str] = []
    for name, field in model.model_fields.items():
        kind = field.annotation
        if isinstance(kind, type) and issubclass(kind, Section):
            found += keys(kind, f"{table}{name}.")
        elif table + name not in SET_BY_MURMUR:
            found.append(table + name)
    return found


def sent(**changes: str) -> dict[str, str]:
    """The form data sent by a browser, with some fields set; `__` replaces the dot."""
    given = recipe_form.entered_texts({"name": "pilot", "task": "heart-disease"})
    return given | {"model": MODEL, "action": "check"} | {k.replace("__", "."): v for k, v in changes.items()}


def started(federation: Federation) -> list[RunView]:
    """The runs that the test has started."""
    return [run for run in federation.store.runs.all() if run.created_at == START]


def said_at(page: str, key: str) -> str:
    found = re.search(rf'data-wrong="{re.escape(key)}">(.*?)</span>', page)
    return html.unescape(found[1]) if found else ""


def test_the_form_has_every_setting_of_a_recipe_once() -> None:
    shown = [f.key for s in recipe_form.sections() for f in s.fields]
    assert sorted([*shown, "args"]) == sorted(keys())  # a script has a field for each argument
    assert len(shown) == len(set(shown))


def test_a_section_does_not_say_its_title_twice() -> None:
    for section in recipe_form.sections():
        assert section.title.lower() not in section.help.lower(), section.title
        assert section.help == section.help[:1].upper() + section.help[1:]


def test_a_recipe_goes_through_the_form_unchanged() -> None:
    values = {
        "name": "a",
        "task": "t",
        "metrics": ["loss"],
        "cohort": {"size": 12, "min": 6, "patience_s": 2.5},
        "strategy": {"name": "fedprox", "mu": 0.1, "server_options": {"momentum": 0.9, "nesterov": True}},
        "train": {"micro_batch": "auto", "compile": "eager", "mixture": {"weights": {"x-ray": 2.0}}},
        "secure": {"ring_bits": 24},
    }
    given = Recipe.model_validate(values)
    assert Recipe.model_validate(recipe_form.values_of(recipe_form.entered_texts(values))) == given
    assert Recipe.model_validate(recipe_form.values_from_toml(recipe_form.as_toml(values))) == given


def test_what_has_its_default_is_left_out() -> None:
    assert recipe_form.values_of(recipe_form.entered_texts({"name": "a", "task": "t"})) == {"name": "a", "task": "t"}


@pytest.mark.parametrize(
    ("typed", "value"),
    [
        ("24", 24),
        ("auto", "auto"),
        ("loss, auc", ["loss", "auc"]),
        ("2020-01-01", "2020-01-01"),
        ("{a = 1, b", "{a = 1, b"),
        ("[" * 9000,) * 2,
    ],
)
def test_a_field_is_read_as_toml_and_else_as_text(typed: str, value: object) -> None:
    assert recipe_form.values_of({"train.micro_batch": typed}) == {"train": {"micro_batch": value}}


def test_an_estimate_comes_before_the_start(admin: TestClient, console: Service, federation: Federation) -> None:
    assert "Start this run" not in admin.get("/runs/new").text
    page = admin.post("/runs/new", data=sent(rounds="4") | {"strategy.name": "fedavg"}).text
    assert "Start this run" in page and started(federation) == []
    upload = console.estimate(
        Recipe(name="pilot", task="heart-disease", strategy={"name": "fedavg"}), MODEL
    ).upload_bytes
    assert upload > 18_432  # the masked model, and the masked metrics
    for size in (18_432, upload, 4 * (18_432 + upload) + 18_432):
        assert f"{size / 1000:.1f} kB" in page
    answer = admin.post("/runs/new", data=sent(rounds="4", action="start") | {"strategy.name": "fedavg"})
    (run,) = started(federation)
    assert (answer.status_code, answer.headers["location"]) == (303, f"/runs/{run.id}")
    assert run.recipe == Recipe(name="pilot", task="heart-disease", rounds=4)
    assert (console.versions(run.id)[0].sha256, run.created_by) == (MODEL, "ada")


def test_a_mistake_is_shown_at_its_field_and_nothing_is_lost(admin: TestClient, federation: Federation) -> None:
    private = {"dp__mode": "central", "dp__noise_multiplier": "5", "dp__clip_norm": "1"}
    private |= {"strategy__weighting": "uniform", "cohort__size": "4", "secure__on": "false"}
    for changes, key, said in (
        ({"rounds": "-1"}, "rounds", "Enter 0 or more."),
        ({"rounds": "many"}, "rounds", "Enter a whole number."),
        ({"name": "Not A Name"}, "name", "Use up to 64 lowercase letters"),
        ({"secure__ring_bits": "17"}, "secure.ring_bits", "16, 24 or 32"),
        ({"train__micro_batch": "-1"}, "train.micro_batch", "Enter 0 or more."),
        ({"cohort__min": "2"}, "cohort.min", "secure aggregation needs cohort.min of 3"),
        ({"strategy__mu": "0.1"}, "strategy.mu", "mu belongs to FedProx"),
        (private | {"dp__budget": "2"}, "dp.noise_multiplier", "5 rounds would fit"),
        ({"sha256": "12ab"}, "model", "Choose an initial model"),
        ({"sha256": "0" * 64, "action": "start"}, "model", "No model with this SHA-256"),
    ):
        answer = admin.post("/runs/new", data=sent(seed="77", **changes))
        assert answer.status_code == 422
        assert said in said_at(answer.text, key), key
        assert re.search('name="seed"[^>]* value="77"', answer.text)
    assert started(federation) == []


def test_a_mistake_is_shown_in_the_viewers_language(admin: TestClient) -> None:
    admin.headers["accept-language"] = "zh-Hans"
    page = admin.post("/runs/new", data=sent(rounds="-1", cohort__min="9", cohort__size="4")).text
    assert said_at(page, "rounds") == "请填 0 或更大的数。"


def test_the_tasks_that_clients_have_are_offered(admin: TestClient, federation: Federation) -> None:
    federation.add_client("north", tasks=("retina",))
    federation.add_client("stranger", "pending", tasks=("other",))
    offered = re.search(r'<datalist id="tasks">(.*?)</datalist>', admin.get("/runs/new").text)
    assert offered and re.findall(r'value="([^"]*)"', offered[1]) == ["heart-disease", "retina"]


def test_a_recipe_can_be_written_as_toml(admin: TestClient, federation: Federation) -> None:
    page = admin.post("/runs/new", data=sent(train__lr="0.5", action="text")).text
    text = html.unescape(re.search(r"<textarea[^>]*>(.*?)</textarea>", page, re.S)[1])  # pyright: ignore[reportOptionalSubscript]
    assert text == 'name = "pilot"\ntask = "heart-disease"\n\n[train]\nlr = 0.5\n'
    back = admin.post("/runs/new", data={"recipe": text, "model": MODEL, "action": "fields"}).text
    assert 'value="0.5"' in back and "<textarea" not in back
    admin.post("/runs/new", data={"recipe": text, "model": MODEL, "action": "start"})
    assert started(federation)[0].recipe.train.lr == 0.5


@pytest.mark.parametrize("action", ["check", "fields"])
def test_invalid_text_is_kept_and_explained(admin: TestClient, action: str) -> None:
    for text, said in (
        ("name = ", "Invalid TOML"),
        ("[" * 5000, "Invalid TOML"),
        ("name='a'\ntask='t'\n[train]\nlearning=1", "no such key"),
    ):
        answer = admin.post("/runs/new", data={"recipe": text, "model": MODEL, "action": action})
        assert answer.status_code == 422 and said in answer.text
        assert html.escape(text.splitlines()[-1], quote=False) in answer.text


def test_a_run_is_cloned_from_its_recipe_and_its_first_model(admin: TestClient) -> None:
    assert 'href="/runs/new?source=heart-disease"' in admin.get("/runs/heart-disease").text
    page = admin.get("/runs/new?source=heart-disease").text
    assert f'<option value="{sha("heart-disease", 0)}" selected>' in page
    fields = dict(re.findall(r'name="([^"]+)" [^>]*value="([^"]*)"', page))
    assert (fields["strategy.mu"], fields["train.lr"], fields["rounds"]) == ("0.1", "0.05", "25")
    assert recipe("heart-disease").seed == 7 and fields["seed"] not in ("7", "0")  # sites refuse the same sums again
    plain = "heart-pilot"
    fields = dict(re.findall(r'name="([^"]+)" [^>]*value="([^"]*)"', admin.get(f"/runs/new?source={plain}").text))
    assert fields["seed"] == str(recipe(plain).seed)
    assert admin.get("/runs/new?source=nothing").status_code == 404


def test_what_is_typed_is_escaped(admin: TestClient) -> None:
    hostile = '"><script>alert(1)</script>'
    for given in (sent(name=hostile, metrics=hostile), {"recipe": f"</textarea>{hostile}", "model": hostile}):
        page = admin.post("/runs/new", data=given | {"sha256": hostile}).text
        assert "<script>alert" not in page and "</textarea>&#34;" not in page


def test_only_admins_start_runs(viewer: TestClient, stranger: TestClient, federation: Federation) -> None:
    assert viewer.get("/runs/new").status_code == 403
    assert viewer.post("/runs/new", data=sent(action="start")).status_code == 403
    assert "/runs/new" not in viewer.get("/runs").text
    assert stranger.post("/runs/new", data=sent(action="start")).headers["location"] == "/login"
    assert started(federation) == []


@pytest.mark.parametrize("name", recipe_form.PRESETS)
def test_a_preset_is_a_valid_recipe(name: str) -> None:
    given = recipe_form.entered_texts({"name": "a", "task": "t"}) | recipe_form.PRESETS[name]
    found, wrong = recipe_form.validate_recipe(recipe_form.values_of(given))
    assert found is not None and wrong == []


def test_the_form_begins_with_basic_settings_and_tasks_that_sites_offer(admin: TestClient) -> None:
    first, *others = recipe_form.form_sections()
    assert len(first.fields) == 13
    assert sorted(f.key for s in (first, *others) for f in s.fields) == sorted({*keys()} - {"args"})
    page = admin.get("/runs/new?rounds=3&secure.on=false").text
    assert "heart-disease (3 sites online)" in page and page.count("<details") > 5
    assert page.count('<details class="card" open>') == 1 and 'value="3"' in page


def test_without_a_model_a_site_creates_one_and_only_typed_rates_are_set(admin: TestClient, federation: Federation):
    given = {"name": "first", "task": "heart-disease", "model": "", "train.lr": "0.01", "train.epochs": ""}
    said = admin.post("/runs/new", data=given).text
    assert "can create the first model" in said and "Download per client" not in said
    apps = {"heart-disease": {"train": {"lr": 0.5, "epochs": 3}}}
    federation.poll(*HOSPITALS, tasks=["heart-disease"], apps=apps)
    admin.post("/runs/new", data=given | {"action": "start"})
    (run,) = started(federation)
    assert not run.has_model and (run.recipe.train.lr, run.recipe.train.epochs) == (0.01, 3)


def test_the_basic_settings_have_the_epochs_of_the_whole_run(admin: TestClient, federation: Federation):
    basic, *_ = recipe_form.form_sections()
    assert [field.title for field in basic.fields if "epochs" in field.key] == ["Total epochs"]

    page = admin.post("/runs/new", data=sent(strategy__name="auto", rounds="2")).text
    assert "auto has only 2 rounds" in page


def test_no_preset_is_refused_by_the_default_policy_and_a_plain_run_gets_a_warning(admin: TestClient):
    assert not any(preset.get("secure.on") == "false" for preset in recipe_form.PRESETS.values())
    assert "require_secure = false" in admin.post("/runs/new", data=sent(secure__on="false")).text


def test_the_algorithm_may_be_spelled_as_the_pages_spell_it() -> None:
    assert recipe_form.values_of({"strategy.name": "FedAvg"}) == {"strategy": {"name": "fedavg"}}


def test_a_few_sites_have_a_preset_with_privacy_for_examples(admin: TestClient):
    page = admin.post("/runs/new", data=sent(description="Mine", preset="Example-level privacy (few sites)")).text
    assert '<option value="local" selected>' in page
    assert 'value="pilot"' in page and 'value="Mine"' in page


def test_a_scripts_form_has_neither_rounds_nor_presets_that_it_would_refuse(admin: TestClient, federation: Federation):
    federation.poll(*HOSPITALS, tasks=["heart-disease"], code={"heart-disease": f"{'a' * 64}:{SCRIPT}"})
    page = admin.post("/runs/new", data=sent(preset="Secure aggregation")).text
    assert 'name="rounds"' not in page
    assert "Example-level" not in page and "Quick test" not in page
    assert 'value="3"' in page.partition('name="cohort.min"')[2][:300]


def test_the_form_keeps_an_upload_from_the_estimate_to_the_start(admin, federation):
    script = b"import murmur\nfor epoch in murmur.epochs(range(2), model):\n    pass\n"
    form = sent(model="")
    files = {"script": ("train.py", script)}
    assert "accept offered code" in said_at(admin.post("/runs/new", data=form, files=files).text, "script")

    sites = [site.id for site in federation.store.clients.all()]
    federation.poll(*sites, tasks=["heart-disease"], code={"heart-disease": "open"})
    assert "Upload a script" in said_at(admin.post("/runs/new", data=form).text, "script")

    sha256 = offer_of_upload("heart-disease", {"train.py": script}).sha256
    page = admin.post("/runs/new", data=form, files=files).text
    assert "The run offers train.py" in page and f'value="{sha256}"' in page
    admin.post("/runs/new", data=form | {"task_sha256": sha256, "action": "start"})
    assert [run.recipe.task_sha256 for run in started(federation)] == [sha256]
