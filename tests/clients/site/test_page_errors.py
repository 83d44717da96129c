"""A site's staff send the text of one error after they have read it."""

import json

from starlette.testclient import TestClient

from murmur.clients.site.page_links import signed_link
from murmur.clients.site.page_routes import site_app
from murmur.clients.site.script_outputs import MAX_BYTES, ScriptOutputs

from ..scripted import A, Script, ok

KEY = "k" * 64
PATH = f"/runs/{A.run}/errors/{A.id}"


def test_only_the_reviewed_text_is_sent_and_recorded(party):
    site = party.site("alpha")
    script = Script(ok({}))
    site.link = script.link
    site.link.before_sending = site.before_sending
    site.record.add_assignment(A)
    site.record.end_assignment(A.id, "failed", "KeyError: '<b>patient 7</b>'\nin /srv/secret/task.py")
    app = site_app(site, port=8470, key=KEY)
    browser = TestClient(app, base_url="http://127.0.0.1:8470", headers={"sec-fetch-site": "same-origin"})
    browser.get(signed_link("", KEY))

    assert PATH in browser.get(f"/runs/{A.run}").text
    preview = browser.get(PATH).text
    assert "&lt;b&gt;patient 7" in preview and "secret" not in preview
    assert browser.post(PATH, data={"text": " "}).status_code == 422
    site.switch.stop("a test")
    assert "Resume it first" in browser.post(PATH, data={"text": "KeyError"}).text
    assert site.record.outgoing.sent() == []

    site.switch.resume()
    edited = {"text": "KeyError\r\nin task.py"}
    assert "Text of an error" in browser.post(PATH, data=edited).text
    (message,) = site.record.outgoing.sent(A.run)
    assert json.dumps(message.said) == '{"text": "KeyError\\nin task.py"}'


def test_a_requested_output_is_shown_as_in_a_terminal_and_only_sent_after_a_click(party):
    site = party.site("alpha")
    site.link = Script(ok({})).link
    site.link.before_sending = site.before_sending
    site.record.add_assignment(A)
    site.outputs.add(A.run, "reading /srv/secret/rows.csv\n 10%\r100%\n\x1b[31m<b>loss\x1b[0m 0.5\n")
    site.outputs.note_requests([A.run])
    app = site_app(site, port=8470, key=KEY)
    browser = TestClient(app, base_url="http://127.0.0.1:8470", headers={"sec-fetch-site": "same-origin"})
    browser.get(signed_link("", KEY))
    path = f"/runs/{A.run}/output"

    assert path in browser.get("/").text
    assert "reading …\n100%\n&lt;b&gt;loss 0.5</textarea>" in browser.get(path).text
    assert site.record.outgoing.sent() == []

    assert "Output of a script" in browser.post(path, data={"text": "loss 0.5"}).text
    assert [message.said for message in site.record.outgoing.sent(A.run)] == [{"text": "loss 0.5"}]
    assert path not in browser.get("/").text


def test_a_long_output_keeps_its_start_and_its_end(tmp_path):
    outputs = ScriptOutputs(tmp_path)
    for epoch in range(300):
        outputs.add("run", f"epoch {epoch} {'.' * 10_000}\n")
    text = outputs.text_of("run")
    assert len(text) <= MAX_BYTES and text.startswith("epoch 0 ") and "epoch 299 " in text and "[…]" in text
