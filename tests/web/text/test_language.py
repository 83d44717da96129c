"""The pages in the viewer's language: all texts marked and translated, and English by default."""

import re
from collections.abc import Callable
from datetime import UTC, datetime
from string import Formatter

import pytest
from jinja2 import Environment, nodes
from starlette.testclient import TestClient

from murmur.coordinator.service.service import Service
from murmur.web.pages.rendering import HERE, Renderer
from murmur.web.text import labels
from murmur.web.text.language import LANGUAGES, _, many, preferred_language, translate_markup, use_language

from ..accessible import flaws
from ..catalogue import catalogue, messages
from ..english import english_in, shown
from ..harness import PAGES, RUN

OTHERS = [tag for tag in LANGUAGES if tag != "en"]
TEMPLATES = sorted((HERE / "templates").glob("*.html"))


@pytest.mark.parametrize(
    ("cookie", "accepted", "language"),
    [
        (None, "", "en"),
        (None, "zh-CN,zh;q=0.9,en;q=0.8", "zh-Hans"),
        (None, "en-GB,en;q=0.9,zh-CN;q=0.8", "en"),
        (None, "de-DE, zh;q=0.5, en;q=0.7", "en"),
        (None, "zh-TW,en;q=0.5", "en"),  # reads Traditional Chinese and English
        (None, "zh;q=0, en;q=x, *", "en"),
        ("zh-Hans", "en", "zh-Hans"),
        ("en", "zh-CN", "en"),
        ("tlh", "zh-CN", "zh-Hans"),
    ],
)
def test_a_choice_comes_before_what_the_browser_asks_for(cookie: str | None, accepted: str, language: str) -> None:
    assert preferred_language(cookie, accepted) == language


def test_texts_are_in_the_viewers_language_and_values_are_escaped() -> None:
    at = datetime(2026, 3, 2, 9, 5, tzinfo=UTC)
    assert (many(1, "client"), many(1200, "client"), labels.date(at)) == (
        "1 client",
        "1,200 clients",
        "02 Mar 2026, 09:05",
    )
    with use_language("zh-Hans"):
        assert (many(1, "client"), many(1200, "client")) == ("1 个客户端", "1,200 个客户端")
        assert (labels.date(at), labels.format_duration(125)) == ("2026年03月02日 09:05", "2 分钟 5 秒")
        assert labels.RUN["paused"] == ("已暂停", "warn")
        assert translate_markup("Task {task}", task="<b>") == "任务 &lt;b&gt;"
        assert _("no page says this {at all}") == "no page says this {at all}"
    assert labels.RUN["paused"] == ("Paused", "warn")


@pytest.mark.release
@pytest.mark.parametrize("language", OTHERS)
def test_a_catalogue_has_exactly_the_texts_of_the_pages(language: str) -> None:
    found = {m.id if isinstance(m.id, str) else tuple(m.id): m for m in catalogue(language) if m.id}
    assert set(found) == {m for m in messages() if m}, "run tests/web/catalogue.py and translate what is new"
    for message in found.values():
        assert not message.fuzzy, message.id
        for said in (message.string,) if isinstance(message.string, str) else message.string:
            asked = message.id if isinstance(message.id, str) else message.id[0]
            assert said, f"{asked!r} is not translated"
            assert fields(said) == fields(asked), asked
            assert tags(said) == tags(asked), asked


def fields(text: str) -> set[tuple[str, str]]:
    """The {names} in a text with their formats; none if the text is shown literally, like an example."""
    if "{momentum" in text or "{eta" in text:
        return set()
    return {(name, how or "") for _, name, how, _ in Formatter().parse(text) if name is not None}


def tags(text: str) -> list[str]:
    return sorted(re.findall(r"<[^>]*>|<|>", text))


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda p: p.stem)
def test_no_template_says_anything_that_is_not_marked(path) -> None:
    """Checks text between tags, spoken attributes, and string literals other than a class or a key."""
    tree = Environment(extensions=[]).parse(path.read_text())
    plain = "".join(
        n.data if isinstance(n, nodes.TemplateData) else "" for out in tree.find_all(nodes.Output) for n in out.nodes
    )
    unmarked = [t.strip() for t in shown(plain) if re.search(r"[a-z]{2}", t) and "=" not in t]  # ignore attributes
    marked = {id(c) for call in calls(tree) for c in call.find_all(nodes.Const)}
    literals = [c.value for c in tree.find_all(nodes.Const) if isinstance(c.value, str) and id(c) not in marked]
    unmarked += [t for t in literals if re.search(r"[A-Z][a-z]|[a-z] [a-z]", t)]
    assert sorted(set(unmarked) - UNMARKED) == []


UNMARKED = {
    "Murmur",
    "· Murmur",
    "FedAvg",
    "FedProx",
    "FedNova",
    "Microsoft Teams",
    "note bad",
    "SCAFFOLD",
    "st-mary",
    "production",
    "UTC",
}


def calls(tree: nodes.Template) -> list[nodes.Call]:
    return [c for c in tree.find_all(nodes.Call) if isinstance(c.node, nodes.Name) and c.node.name in ("_", "many")]


@pytest.mark.release
@pytest.mark.parametrize("language", OTHERS)
def test_no_page_has_english_left(browse: Callable[[str], TestClient], language: str) -> None:
    """Except for names, formats and the settings of a recipe, which are the same in every language."""
    admin = browse("ada")
    admin.headers["accept-language"] = language
    for path in [*PAGES, f"{RUN}/versions/0", "/login", "/clients/va-2"]:
        if "/new" in path:  # a recipe's settings are the same in every language
            continue
        html = admin.get(path).text
        assert flaws(html, language) == [], path
        assert english_in(html) == [], path


def test_an_audit_log_is_searched_in_the_language_that_it_is_read_in(browse: Callable[[str], TestClient]) -> None:
    """An action can be searched by its translated or its stored name; other text is unchanged."""
    admin = browse("ada")
    admin.post("/settings/users/vera/role", data={"role": "researcher"})
    found = admin.get("/audit.jsonl?what=user+changed").text
    assert '"action":"user changed"' in found and '"subject":"vera"' in found
    admin.headers["accept-language"] = "zh-Hans"
    assert admin.get("/audit.jsonl?what=用户已更改").text == found
    page = admin.get("/audit?what=用户已更改").text
    assert "用户已更改 <strong>vera</strong>" in page and "<span>角色 研究员</span>" in page
    assert admin.get("/audit.jsonl?what=vera").text.endswith(found)


def test_the_language_is_chosen_by_a_button_and_kept(admin: TestClient) -> None:
    page = admin.get("/runs?state=failed").text
    assert '<html lang="en"' in page and 'name="back" value="/runs?state=failed"' in page
    answer = admin.post("/language", data={"language": "zh-Hans", "back": "/runs?state=failed"})
    assert (answer.status_code, answer.headers["location"]) == (303, "/runs?state=failed")
    assert "运行" in admin.get("/runs").text
    assert admin.post("/language", data={"language": "tlh"}).status_code == 422
    assert admin.post("/language", data={"language": "en", "back": "//evil.test"}).headers["location"] == "/"
    assert "Runs" in admin.get("/runs").text
    assert admin.post("/language", data={"language": "en"}, headers={"sec-fetch-site": "cross-site"}).status_code == 403


def test_a_page_that_answers_a_form_offers_no_language(admin: TestClient) -> None:
    """A switch would discard the user's input, or a message that is shown once."""
    page = admin.post("/invitations", data={"name": "bay-view"}).text
    assert "murmur://" in page and "/language" not in page


def test_fragments_of_one_page_are_rendered_in_two_languages(console: Service) -> None:
    renderer = Renderer(console)
    english = renderer.fragments("run", "heart-disease", ["run_head"], "en")["run_head"]
    chinese = renderer.fragments("run", "heart-disease", ["run_head"], "zh-Hans")["run_head"]
    assert "Secure aggregation" in english and "安全聚合" in chinese and "Secure" not in chinese
    assert renderer.fragments("run", "heart-disease", ["run_head"], "en")["run_head"] == english
