"""The pages in a real browser: content security policy, live updates, sign-in from another site, and phones."""

import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlsplit

import pytest

from murmur.coordinator.core.rounds import State
from murmur.coordinator.service.service import Service
from murmur.protocol.reasons import Why

from .federation import DISTRIBUTED, PASSWORD, Federation
from .harness import PAGES, RUN, serving

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = shutil.which("chromium")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")]

ARGUMENTS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
]


@pytest.fixture(scope="module")
def chromium() -> Iterator[object]:
    with playwright.sync_playwright() as p:
        browser = p.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        yield browser
        browser.close()


@pytest.fixture
def address(federation: Federation) -> Iterator[str]:
    with serving(federation) as address:
        yield address


@pytest.fixture
def window(chromium, federation: Federation, address: str) -> Iterator[Callable]:
    """Opens a page in a separate context, signed in unless `user` is empty; records errors and requests."""
    contexts = []

    def open_page(user: str = "ada", **options):
        context = chromium.new_context(**options)
        contexts.append(context)
        if user:
            context.add_cookies([{"name": "murmur", "value": federation.session(user), "url": address}])
        page = context.new_page()
        page.complaints = []
        page.asked = []
        page.on("console", lambda m: page.complaints.append(m.text) if m.type in ("error", "warning") else None)
        page.on("pageerror", lambda error: page.complaints.append(str(error)))
        page.on("request", lambda request: page.asked.append(request.url))
        page.set_default_timeout(60_000)
        return page

    yield open_page
    for context in contexts:
        context.close()


@pytest.mark.release
@pytest.mark.parametrize(("language", "scheme"), [("en", "dark"), ("zh-CN", "light")])  # a scheme changes only colours
def test_every_page_fits_a_phone_in_every_language(window: Callable, address: str, language: str, scheme: str) -> None:
    """At 390 px and on a desktop: strict policy, no requests to other hosts, no errors, no horizontal scrolling."""
    page = window(locale=language, color_scheme=scheme)
    for width, height in ((1280, 900), (390, 844)):
        page.set_viewport_size({"width": width, "height": height})
        for path in ["/login", *PAGES, "/runs/none"]:
            answer = page.goto(address + path)
            assert "default-src 'self'" in answer.headers["content-security-policy"], path
            assert page.evaluate("document.documentElement.scrollWidth") <= width, (path, width)
            said = page.evaluate("document.documentElement.lang")
            assert said == ("en" if language == "en" else "zh-Hans"), path
            if folder := os.environ.get("MURMUR_TEST_PICTURES"):
                name = "".join(c if c.isalnum() else "-" for c in f"{language} {scheme} {width}{path}")
                page.screenshot(path=f"{folder}/{name[:70]}.png", full_page=True)
    assert {urlsplit(url).netloc for url in page.asked} == {urlsplit(address).netloc}
    assert [c for c in page.complaints if "404" not in c] == []


@pytest.mark.release
@pytest.mark.parametrize(("links", "rows"), [(4, [4]), (5, [3, 2]), (6, [3, 3]), (7, [4, 3]), (8, [4, 4])])
def test_the_navigation_wraps_evenly_on_a_phone(window: Callable, address: str, links: int, rows: list[int]) -> None:
    """A site's own page has four to seven links."""
    page = window(viewport={"width": 390, "height": 844})
    page.goto(address + "/audit")
    navigation = page.locator(".bar nav a")
    navigation.evaluate_all("(links, count) => links.slice(count).forEach(link => link.remove())", links)
    tops = navigation.evaluate_all("links => links.map(link => link.offsetTop)")
    assert [tops.count(top) for top in sorted(set(tops))] == rows


@pytest.mark.release
def test_a_filters_label_stays_on_one_line_in_chinese(window: Callable, address: str) -> None:
    page = window(locale="zh-CN")
    page.goto(address + "/models/versions")
    assert page.locator(".filter label").first.bounding_box()["height"] < 30


def test_every_page_keeps_its_policy_and_stays_on_its_host(window: Callable, address: str) -> None:
    page = window()
    for path in PAGES:
        assert page.goto(address + path).status == 200
        assert page.locator("h1").count() == 1
        page.wait_for_timeout(50)
    assert page.complaints == []
    assert {urlsplit(url).netloc for url in page.asked} == {urlsplit(address).netloc}


@pytest.mark.release
def test_no_page_scrolls_sideways_on_a_phone(window: Callable, address: str) -> None:
    page = window(viewport={"width": 360, "height": 780})
    for path in ["/login", *PAGES]:
        page.goto(address + path)
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, path
        hidden = page.evaluate(
            """[...document.querySelectorAll(".scroll")].filter((e) => e.scrollWidth > e.clientWidth + 1).length"""
        )
        assert hidden == 0, f"a table on {path} is wider than the phone"


@pytest.mark.release
def test_the_tabs_of_a_run_follow_it(window: Callable, address: str, federation: Federation) -> None:
    page = window()
    sites, rounds, events = (page.context.new_page() for _ in range(3))
    for tab, path in ((page, ""), (sites, "/sites"), (rounds, "/rounds"), (events, "/events")):
        tab.goto(address + RUN + path)
        tab.get_by_text("Live", exact=True).wait_for()
    cohort = sites.get_by_role("table", name="Participants of round 18")
    assert cohort.get_by_role("row", name="hungarian").inner_text().find("Training, 14 of 20") > 0
    assert page.locator(".confluence .who.lost").is_visible()

    federation.upload("heart-disease", "hungarian")
    federation.advance("heart-disease", State.REVEALING)
    page.locator("[aria-current=step]", has_text="Unmasking the sum").wait_for()
    cohort.get_by_role("row", name="hungarian").get_by_text("Masked update sent").wait_for()

    federation.commit_round("heart-disease")
    page.get_by_text("Round 19", exact=False).first.wait_for()
    page.get_by_role("img", name="18 of 25 rounds done").wait_for()
    rounds.get_by_role("table", name="Rounds").get_by_role("link", name="Version 18").wait_for()
    events.get_by_text("Version 18 created from 3 updates").wait_for()
    assert page.complaints == []


@pytest.mark.release
def test_the_first_screen_of_each_page_has_its_answer(window: Callable, address: str) -> None:
    page = window(viewport={"width": 1280, "height": 800})
    answers = {
        "/": (".status", ".alerts", ".uplot"),
        RUN: (".uplot", ".confluence", ".now-head .left"),
        "/runs": (".uplot", ".standings", ".runs tbody tr"),
        "/runs/compare?id=heart-disease&id=heart-pilot": (".uplot", ".standings", ".differing"),
        "/models": (".candidates",),
    }
    for path, selectors in answers.items():
        page.goto(address + path)
        for selector in selectors:
            box = page.locator(selector).first.bounding_box()
            assert box["y"] + box["height"] <= 800, (path, selector)


@pytest.mark.release
def test_focus_and_scroll_position_survive_a_replaced_fragment(
    window: Callable, address: str, federation: Federation
) -> None:
    page = window()
    page.goto(f"{address}{RUN}/rounds")
    page.get_by_text("Live", exact=True).wait_for()
    page.locator("summary", has_text="Stop run").click()
    page.get_by_role("table", name="Rounds").get_by_role("link", name="Version 17").focus()
    page.evaluate("scrollTo({top: 20})")
    federation.fail_client("heart-disease", "hungarian", Why.SITE_FAILED(error="task_error", why="no such column"))
    federation.emit("model", run="heart-disease", version=17, contributors=3)
    page.get_by_text("hungarian: no such column").wait_for()
    assert page.get_by_role("button", name="Stop this run").is_visible()
    assert page.evaluate("document.activeElement.textContent") == "Version 17"
    assert page.evaluate("scrollY") == 20


@pytest.mark.release
def test_an_unfolded_budget_stays_unfolded_and_new_audit_entries_are_one_press_away(
    window: Callable, console: Service, address: str, federation: Federation
) -> None:
    federation.add_run("private", 4, dp=DISTRIBUTED)
    page, log = window(), window()
    page.goto(address + "/privacy")
    log.goto(address + "/audit")
    for each in (page, log):
        each.get_by_text("Live", exact=True).wait_for()
    page.locator("summary", has_text="4 sums").click()
    assert not log.get_by_role("link", name="Show new entries").is_visible()
    federation.play_round("private")
    console.stop_run("heart-disease", "rhea")
    page.locator("summary", has_text="5 sums").wait_for()
    assert page.locator("details[open]").count() == 1
    assert page.evaluate("document.activeElement.tagName") == "SUMMARY"
    log.get_by_role("link", name="Show new entries").click()
    log.get_by_text("run stopped").wait_for()
    assert page.complaints == log.complaints == []


@pytest.mark.release
def test_stopping_is_asked_twice_and_the_button_goes_with_the_run(
    window: Callable, console: Service, address: str
) -> None:
    other = window()
    other.goto(address + RUN)
    other.get_by_text("Live", exact=True).wait_for()
    page = window()
    page.goto(address + RUN)
    assert not page.get_by_role("button", name="Stop this run").is_visible()
    page.locator("summary", has_text="Stop run").click()
    page.get_by_role("button", name="Stop this run").click()
    page.get_by_role("heading", name="heart-disease Stopped").wait_for()
    assert console.run("heart-disease").run.state == "stopped"
    other.get_by_role("heading", name="heart-disease Stopped").wait_for()  # without a reload
    assert not other.locator(".stop").is_visible()


@pytest.mark.release
def test_a_confirmation_is_closed_by_escape_or_a_click_elsewhere(window: Callable, address: str) -> None:
    page = window()
    page.goto(address + RUN)
    stop = page.get_by_role("button", name="Stop this run")
    page.locator("summary", has_text="Stop run").press("Enter")
    page.keyboard.press("Tab")
    assert stop.evaluate("button => button === document.activeElement")
    page.keyboard.press("Escape")
    assert not stop.is_visible() and "Stop run" in page.evaluate("document.activeElement.textContent")
    page.keyboard.press("Enter")
    page.get_by_text("Round 18").first.click()
    assert not stop.is_visible()


@pytest.mark.release
def test_a_pause_is_seen_in_another_window_and_resumed_from_there(
    window: Callable, console: Service, address: str
) -> None:
    other, viewer = window(), window("vera")
    for page in (other, viewer):
        page.goto(address + RUN)
        page.get_by_text("Live", exact=True).wait_for()
    page = window()
    page.goto(address + RUN)
    assert not page.get_by_role("button", name="Resume run").is_visible()
    page.get_by_role("button", name="Pause run").click()
    for each in (page, other, viewer):  # the last two without a reload
        each.get_by_role("heading", name="heart-disease Paused").wait_for()
        each.get_by_text("Paused by ada.").wait_for()
        assert "Round 18" in each.locator(".round").inner_text()
    assert not other.get_by_role("button", name="Pause run").is_visible()
    assert other.locator("summary", has_text="Stop run").is_visible()
    assert viewer.get_by_role("button", name="Resume run").count() == 0
    other.get_by_role("button", name="Resume run").click()
    page.get_by_role("heading", name="heart-disease Running").wait_for()
    page.get_by_role("button", name="Pause run").wait_for()
    page.get_by_role("link", name="Events").click()
    page.get_by_text("Run resumed by ada").wait_for()
    console.stop_run("heart-disease", "ada")
    page.get_by_role("heading", name="heart-disease Stopped").wait_for()
    assert not page.get_by_role("button", name="Pause run").is_visible()
    assert page.complaints == other.complaints == viewer.complaints == []


@pytest.mark.release
def test_a_paused_run_and_one_that_waits_fit_on_a_phone(window: Callable, address: str, federation: Federation) -> None:
    federation.add_run("waiting", 2)
    federation.store.rounds.explain(federation.attempt("waiting").key, "2 clients are online, 3 are needed")
    federation.store.runs.pause(
        "heart-disease", "the disk is full: 1.2 GB are free. Free some space or move the files to a larger disk"
    )
    page = window(viewport={"width": 360, "height": 780})
    for path in (RUN, "/runs/waiting", "/", "/runs", f"{RUN}/versions/17"):
        page.goto(address + path)
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, path


@pytest.mark.release
def test_a_hidden_tab_gives_its_connection_back(window: Callable, address: str, federation: Federation) -> None:
    page = window()
    page.goto(address + RUN)
    page.get_by_text("Live", exact=True).wait_for()

    def hide(hidden: bool) -> None:
        page.evaluate(
            """(hidden) => {
                Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
                document.dispatchEvent(new Event("visibilitychange"));
            }""",
            hidden,
        )

    streams = len([url for url in page.asked if "/live?" in url])
    hide(True)
    federation.commit_round("heart-disease")
    page.wait_for_timeout(700)
    assert "Round 18" in page.locator(".round").inner_text()
    hide(False)
    page.get_by_text("Round 19", exact=False).first.wait_for()  # missed updates are shown
    assert len([url for url in page.asked if "/live?" in url]) == streams + 1


@pytest.mark.release
def test_an_organization_is_invited_enrols_and_is_approved(
    window: Callable, address: str, federation: Federation
) -> None:
    page = window()
    page.goto(address + "/clients")
    page.get_by_label("Name of the site").fill("bay-view")
    page.get_by_role("button", name="Invite").click()
    page.get_by_text("murmur://").wait_for()
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.get_by_role("button", name="Copy").click()
    page.get_by_role("button", name="Copied").wait_for()
    assert "murmur://" in page.evaluate("navigator.clipboard.readText()")

    (invitation,) = (each for each in federation.service.invitations() if each.name == "bay-view")
    federation.now += 5
    page.reload()
    assert invitation in federation.service.invitations()

    federation.add_client("bay-view", "pending", online=False)
    page.get_by_text("2 sites wait for approval").wait_for()
    assert page.get_by_role("button", name="Approve bay-view").count() == 0  # the queue only changes on reload
    page.get_by_role("link", name="Show new entries").click()
    page.get_by_role("button", name="Approve bay-view").click()
    page.get_by_text("1 site waits for approval").wait_for()
    assert federation.store.clients.state("bay-view") == "active"
    assert page.complaints == []


@pytest.mark.release
def test_values_of_all_runs_are_read_by_keyboard_and_stay_selected(
    window: Callable, address: str, console: Service
) -> None:
    page = window()
    page.goto(address + "/runs")
    for run in ("heart-disease", "heart-pilot"):
        page.get_by_role("checkbox", name=f"Select {run}").check()
    page.get_by_role("status").get_by_text("Live").wait_for()
    console.pause_run("heart-disease", "ada")
    page.locator("[data-part=runs_table]").get_by_text("Paused", exact=True).wait_for()
    page.get_by_role("button", name="Compare selected").click()
    chart = page.get_by_role("group", name="accuracy of 2 runs over versions")
    chart.focus()
    page.keyboard.press("Home")
    said = chart.locator("output").inner_text()
    assert (
        said.startswith("version 1: heart-disease · rounds 25, secure aggregation true 0.")
        and "secure aggregation false 0." in said
    )
    page.keyboard.press("ArrowRight")
    assert chart.locator("output").inner_text().startswith("version 2: ")
    assert not page.locator(".plot > svg").first.is_visible()
    page.emulate_media(media="print")
    assert page.locator(".plot > svg").first.is_visible() and not chart.is_visible()
    assert page.complaints == []


@pytest.mark.release
def test_signing_in_by_keyboard_alone(window: Callable, address: str) -> None:
    page = window("")
    page.goto(address + "/runs")
    page.locator("#user:focus").wait_for()  # autofocus comes with a rendered frame, which can follow the load event
    page.keyboard.type("ada")
    page.keyboard.press("Tab")
    page.keyboard.type(PASSWORD)
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="Runs", exact=True).wait_for()
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.textContent") == "Skip to content"
    page.get_by_role("button", name="Sign out").click()
    page.get_by_role("heading", name="Sign in").wait_for()
    assert page.complaints == []


@pytest.fixture
def elsewhere(address: str, federation: Federation) -> Iterator[str]:
    """A page on another site that links here, like a mail or chat in the browser."""
    token = federation.people.link("ada")

    class Linking(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()
            link = f'<a href="{address}/login?link={token}">first</a> <a href="{address}{RUN}">run</a>'
            self.wfile.write(f"<!doctype html><title>mail</title>{link}".encode())

        def log_message(self, *_: object) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Linking)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    yield f"http://localhost:{server.server_port}"  # another site than 127.0.0.1
    server.shutdown()
    server.server_close()
    thread.join()


@pytest.mark.release
def test_a_one_time_link_on_another_site_signs_in(window: Callable, elsewhere: str, address: str) -> None:
    page = window("")
    page.goto(elsewhere)
    page.get_by_role("link", name="first").click()
    page.get_by_role("button", name="Sign in as ada").press("Enter")
    page.get_by_role("heading", name="Overview").wait_for()
    page.goto(elsewhere)
    page.get_by_role("link", name="run").click()
    page.get_by_role("heading", name="heart-disease Running").wait_for()
    assert page.url == address + RUN


@pytest.mark.release
def test_the_pages_work_without_a_script(
    window: Callable, console: Service, address: str, federation: Federation
) -> None:
    page = window(java_script_enabled=False)
    page.goto(address + RUN)
    assert page.get_by_text("Round 18", exact=False).first.is_visible()
    federation.commit_round("heart-disease")
    page.reload()
    assert page.get_by_text("Round 19", exact=False).first.is_visible()
    assert page.get_by_role("button", name="Copy").count() == 0
    page.goto(address + "/models")
    page.get_by_role("link", name="Versions").click()
    page.get_by_label("Run").select_option("heart-pilot")
    page.get_by_role("button", name="Show").click()
    versions = page.get_by_role("region", name="Versions").locator("tbody").inner_text()
    assert "Version 12" in versions and "heart-disease" not in versions
    page.goto(address + RUN)
    page.locator("summary", has_text="Stop run").click()
    page.get_by_role("button", name="Stop this run").click()
    assert console.run("heart-disease").run.state == "stopped"


@pytest.mark.release
def test_a_point_of_a_chart_says_its_value(window: Callable, address: str) -> None:
    page = window()
    page.goto(address + RUN)
    page.emulate_media(media="print")  # with the SVG that pages without scripts have, too
    note = page.get_by_text("Version 9: 0.741 over 720 examples")
    assert note.evaluate("e => getComputedStyle(e).opacity") == "0"
    page.locator(".chart-card").first.locator(".point .hit").nth(8).hover()
    page.wait_for_function("e => getComputedStyle(e).opacity === '1'", arg=note.element_handle())


@pytest.mark.release
def test_without_motion_nothing_moves(window: Callable, address: str) -> None:
    page = window(reduced_motion="reduce")
    page.goto(address + RUN)
    assert page.evaluate("document.getAnimations().length") == 0


@pytest.mark.release
def test_a_version_is_promoted_and_rolled_back_by_its_buttons(window: Callable, address: str) -> None:
    other, page = window(), window()
    other.goto(address + "/models")
    other.get_by_text("Live", exact=True).wait_for()
    page.goto(f"{address}{RUN}/versions/17")
    page.locator("summary", has_text="Promote").click()
    page.get_by_role("button", name="Promote version 17").click()
    page.get_by_role("heading", name="heart-disease").wait_for()
    moved = other.locator(".candidate", has_text="production")
    moved.get_by_role("link", name="Version 17", exact=True).wait_for()  # without a reload
    page.locator("summary", has_text="Roll back").click()
    page.get_by_role("button", name="Roll back production").click()
    moved.get_by_role("link", name="Version 16", exact=True).wait_for()
    assert "rolled back" in page.get_by_role("table", name="Alias history").inner_text()
    assert page.complaints == other.complaints == []


@pytest.mark.release
def test_a_live_chart_keeps_its_zoom_and_the_keyboard(window: Callable, address: str, federation: Federation) -> None:
    page = window()
    page.goto(address + RUN)
    chart = page.locator(".uplot").first

    def version_at(x: int) -> str:
        chart.locator(".u-over").hover(position={"x": x, "y": 50})
        return chart.locator(".u-value").first.inner_text()

    version_at(200)
    page.mouse.down()
    version_at(350)
    page.mouse.up()
    left = version_at(2)
    chart.press("Home")
    before = chart.element_handle()
    federation.commit_round("heart-disease")
    before.wait_for_element_state("hidden")
    page.keyboard.press("ArrowRight")
    assert chart.locator("output").inner_text().startswith("version 2:")
    assert version_at(2) == left and int(left) > 3
    assert not page.complaints


@pytest.mark.release
def test_a_chart_with_only_version_0_ends_at_version_1(window: Callable, address: str) -> None:
    page = window()
    page.goto(address + RUN)
    page.locator(".uplot").first.wait_for()
    x_range = page.evaluate("""() => {
        const box = document.querySelector("[data-plot]").cloneNode();
        const plot = JSON.parse(box.dataset.plot);
        box.dataset.plot = JSON.stringify({ ...plot, lines: [{ ...plot.lines[0], points: [[0, 0.4]] }] });
        box.classList.remove("plotted");
        document.body.append(box);
        document.dispatchEvent(new Event("replaced"));
        const { x } = uPlot.sync("runs").plots.at(-1).scales;
        return new Promise((resolve) => setTimeout(() => resolve([x.min, x.max])));
    }""")
    assert x_range == [0, 1]


@pytest.mark.release
def test_the_crosshair_has_no_value_for_a_run_that_had_ended(window: Callable, address: str) -> None:
    page = window()
    page.goto(f"{address}/runs/compare?id=heart-disease&id=heart-pilot")
    page.locator(".uplot").first.press("End")
    assert page.locator(".uplot output").first.inner_text().count("–") == 1


@pytest.mark.release
@pytest.mark.parametrize("width", [390, 1440])
def test_confirmations_and_the_choice_of_columns_can_be_read(window: Callable, address: str, width: int) -> None:
    page = window(viewport={"width": width, "height": 2000})
    uncovered = """form => {
        const { left, right, bottom } = form.getBoundingClientRect();
        return [left + 9, right - 9].every((x) => form.contains(document.elementFromPoint(x, bottom - 9)));
    }"""
    for path in ("/models/named/heart-disease", RUN, f"{RUN}/versions/3", "/settings", "/clients/va"):
        page.goto(address + path)
        for ask in page.locator(".ask:visible").all():
            ask.locator("summary").click()
            assert ask.locator("form").evaluate(uncovered), (path, ask.inner_text())
            ask.locator("summary").click()
    page.goto(f"{address}/runs")
    page.get_by_text("Columns", exact=True).click()
    assert page.locator(".columns-of input").first.bounding_box()["width"] < 30
    assert page.locator(".columns-of input:checked").count() == 3  # those that the table has


@pytest.mark.release
def test_a_table_gets_the_focus_only_while_it_scrolls(window: Callable, address: str) -> None:
    page = window(viewport={"width": 200, "height": 800})
    page.goto(f"{address}{RUN}/rounds")
    page.locator(".scroll[tabindex='0']").first.wait_for()
    page.set_viewport_size({"width": 1600, "height": 800})
    page.locator(".scroll[tabindex]").first.wait_for(state="detached")


def test_a_double_click_sends_a_form_once(window: Callable, address: str, federation: Federation, monkeypatch) -> None:
    started: list[str] = []

    def start_slowly(recipe, *_, **__) -> str:
        started.append(recipe.name)
        time.sleep(0.5)
        return "heart-pilot"

    monkeypatch.setattr(federation.service, "start_run", start_slowly)
    page = window()
    page.goto(address + "/runs/new?name=twice")
    page.get_by_role("button", name="Review estimate").click()
    page.get_by_role("button", name="Start this run").evaluate(
        "button => { button.click(); setTimeout(() => button.click(), 80); }"
    )
    page.wait_for_url("**/runs/heart-pilot")
    assert started == ["twice"]
