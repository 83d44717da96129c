"""E-mails and webhooks, from the form to a real SMTP server and a real HTTP server."""

import json

import pytest
from aiosmtpd.smtp import AuthResult

from murmur.coordinator.sinks import Follower
from murmur.coordinator.sinks.long_waits import LongWaits
from murmur.coordinator.sinks.notifier import RETRY_S, Notifier
from murmur.coordinator.store import tables
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.system import smtp
from murmur.protocol.system.delivery import Email, Notice, Webhook, addresses_in
from murmur.protocol.views.accounts import Profile
from murmur.protocol.views.notifications import TOPICS

from ...mailbox import smtp_server, tls_context, webhook_server

pytestmark = pytest.mark.slow

PATH = "/settings/notifications"
ALL = dict.fromkeys(TOPICS, "on")


@pytest.fixture
def box(admin):
    """A mailbox that is subscribed to everything."""
    with smtp_server() as box:
        page = admin.post(PATH, data={**box.settings, **ALL, "to": "ada@example.org; bo@example.org"})
        assert "A test message was sent to ada@example.org, bo@example.org." in page.text
        assert box.mails.pop()["Subject"] == "[Murmur] Test"
        yield box


def test_new_events_are_mailed_once_and_old_ones_never(federation, box):
    federation.emit("run", "heart-disease", state="finished")
    federation.emit("run", "heart-disease", state="paused", by="ada")
    federation.emit("run", "heart-pilot", state="failed", reason="größer\r\nBcc: x@example.org")
    federation.add_client("lyon", "pending")
    for _restart in range(2):
        Notifier(federation.store).deliver(0)
    assert [mail["Subject"] for mail in box.mails] == [
        "[Murmur] Run finished: heart-disease",
        "[Murmur] Run failed: heart-pilot",
        "[Murmur] Approval needed: lyon",
    ]
    assert box.mails[0].get_content().endswith("http://127.0.0.1/runs/heart-disease\n")
    assert "größer" in box.mails[1].get_content() and box.mails[1]["Bcc"] is None


def test_sites_that_go_offline_together_are_one_message_for_each_absence(federation, box):
    def absences_after(seconds):
        federation.now += seconds
        federation.store.notifications.log_absences()
        Notifier(federation.store).deliver(0)
        subjects, box.mails = [mail["Subject"].removeprefix("[Murmur] Site offline: ") for mail in box.mails], []
        return subjects

    absences_after(1000)
    federation.poll("va", "cleveland")
    assert [absences_after(s) for s in (59, 2, 1000)] == [[], ["cleveland, va"], []]
    federation.poll("va")
    assert absences_after(61) == ["va"]


def test_a_wait_for_a_sites_approval_is_mailed_with_its_contact_and_a_planned_stop_is_not(federation, console, box):
    console.describe_client("va", Profile(contact="Dr. Roux"), "ada")
    federation.store.sites.report("va", Availability(decisions={"heart-disease": "waiting"}))
    federation.store.sites.report("cleveland", Availability(site=Wait(code="stopped")))
    federation.now += 1000
    federation.store.notifications.log_absences()
    Notifier(federation.store).deliver(0)
    approval, offline = box.mails
    assert approval["Subject"] == "[Murmur] Approval needed: heart-disease" and "(Dr. Roux)" in approval.get_content()
    assert offline["Subject"] == "[Murmur] Site offline: hungarian, switzerland, va"


def test_a_message_is_repeated_until_the_server_is_back(federation, box, admin):
    notifier, box.down = Notifier(federation.store), True
    federation.emit("run", "heart-disease", state="finished")
    notifier.deliver(0)
    assert "try later" in admin.get(PATH).text
    box.down = False
    notifier.deliver(RETRY_S - 1)
    assert not box.mails
    notifier.deliver(RETRY_S)
    assert len(box.mails) == 1 and "try later" not in admin.get(PATH).text


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"to": "ada"}, "to"),
        ({"to": "ada@example.org, gone@example.org"}, "refused the recipients gone@example.org"),
        ({"security": "starttls"}, "STARTTLS extension not supported"),
        ({"user": "ada", "password": "hunter2"}, "the password would be sent unencrypted"),
    ],
)
def test_settings_that_fail_their_test_are_not_added(admin, console, changes, message):
    with smtp_server() as box:
        page = admin.post(PATH, data={**box.settings, **ALL, "to": "ada@example.org", **changes})
    assert page.status_code == 422 and message in page.text and "hunter2" not in page.text
    assert not console.notifications()


def test_a_webhook_gets_its_topics_until_it_is_removed(federation, admin, console):
    with webhook_server() as (url, received):
        assert "answered 404" in admin.post(PATH, data={"url": f"{url}/404", **ALL}).text
        assert "at least one event" in admin.post(PATH, data={"url": url}).text
        assert "a-secret-path" not in admin.post(PATH, data={"url": f"{url}/a-secret-path", "failed": "on"}).text
        (one,) = console.notifications()
        admin.post(f"{PATH}/{one.id}/test")
        for _removed in (False, True):
            federation.emit("run", "heart-disease", state="finished")
            federation.emit("run", "heart-pilot", state="failed", reason="no data")
            Notifier(federation.store).deliver(0)
            admin.post(f"{PATH}/{one.id}/remove")
    assert [message["topic"] for message in received] == ["test", "test", "test", "failed"]
    assert received[-1]["text"].startswith("heart-pilot: Run failed: no data\n")
    assert "a-secret-path" not in admin.get("/audit").text


def test_a_new_webhook_of_the_settings_file_starts_after_the_newest_event(console, tmp_path):
    for newest in (7, 9):
        Follower(console, print, tmp_path, {"0-webhook": object}).skip_history("0-webhook", newest)
    assert (tmp_path / "0-webhook.json").read_text() == '{"after": 7, "postponed": []}'


@pytest.mark.filterwarnings("ignore:Session.login_data", "ignore:Requiring AUTH")
@pytest.mark.parametrize("security", ["starttls", "tls"])
def test_a_password_goes_only_to_a_server_with_a_trusted_certificate(tmp_path, monkeypatch, security):
    context, certificate, logins = tls_context(tmp_path), tmp_path / "certificate.pem", []

    def authenticate(*arguments):
        logins.append(tuple(arguments[-1]))
        return AuthResult(success=True)

    options = {"ssl": context, "auth_require_tls": False} if security == "tls" else {"tls_context": context}
    with smtp_server(authenticator=authenticate, **options) as box:
        email = Email(**box.settings | {"security": security}, to=["ada@example.org"], user="u", password="p")
        with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            email.send(Notice("1", "subject", "text", {}))
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        email.send(Notice("1", "subject", "text", {}))
    assert logins == [(b"u", b"p")] and len(box.mails) == 1


def taken(box):
    """The subjects and recipients of the mails since the last call."""
    mails, box.mails = box.mails, []
    return [(mail["Subject"].removeprefix("[Murmur] "), mail["Delivered-To"]) for mail in mails]


@pytest.mark.parametrize(("reply", "repeated"), [("550 filtered", False), ("451 filtered", True)])
def test_a_refused_message_is_shown_and_blocks_no_later_one(federation, box, admin, reply, repeated):
    box.replies["lyon"] = reply
    federation.add_client("lyon", "pending")
    federation.emit("run", "heart-disease", state="finished")
    Notifier(federation.store).deliver(0)
    assert taken(box) == [("Run finished: heart-disease", "ada@example.org, bo@example.org")]
    assert reply in admin.get(PATH).text
    assert ("A notification was not delivered" in admin.get("/").text) != repeated
    box.replies.clear()
    Notifier(federation.store).deliver(0)
    assert len(box.mails) == repeated


def test_only_a_deferred_recipient_gets_a_message_again_for_five_days(federation, box, admin):
    def deliver_after(days):
        federation.now += days * 86_400
        Notifier(federation.store).deliver(0)
        return [recipients for _, recipients in taken(box)]

    box.replies["bo@example.org"] = "451 greylisted"
    federation.emit("run", "heart-disease", state="finished")
    assert deliver_after(0) == ["ada@example.org"] and deliver_after(3) == []
    federation.emit("run", "heart-pilot", state="finished")
    assert deliver_after(0) == ["ada@example.org"] and deliver_after(3) == []
    box.replies.clear()
    assert deliver_after(0) == ["bo@example.org"] and deliver_after(0) == []
    (rejected,) = federation.store.notifications.all()[0].rejected
    assert rejected.subject.endswith("heart-disease") and "451 greylisted" in rejected.why


@pytest.mark.filterwarnings("ignore:Session.login_data", "ignore:Requiring AUTH")
@pytest.mark.parametrize(("remedy", "excluded"), [("new password", []), ("test", ["PLAIN"])])
def test_a_wrong_password_is_tried_once_and_loses_nothing(federation, admin, tmp_path, monkeypatch, remedy, excluded):
    valid, logins = ["größer"], []

    def authenticate(*arguments):
        logins.append(arguments[-1].password.decode())
        return AuthResult(success=logins[-1] in valid, handled=False)

    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "certificate.pem"))
    options = {"tls_context": tls_context(tmp_path), "auth_exclude_mechanism": excluded}
    with smtp_server(authenticator=authenticate, **options) as box:
        form = box.settings | {"security": "starttls", "user": "ada", "password": "größer", "finished": "on"}
        forms = [form | {"to": to} for to in ("ada@example.org", "bo@example.org")]
        assert [admin.post(PATH, data=form).status_code for form in forms] == [200, 200]
        valid.clear()
        logins.clear()
        federation.emit("run", "heart-disease", state="finished")
        for _restart in range(3):
            Notifier(federation.store).deliver(0)
            federation.now += 3600
        assert logins == ["größer"] and "refused the password of ada" in admin.get(PATH).text

        valid.append("größer" if remedy == "test" else "new")
        if remedy == "test":
            admin.post(f"{PATH}/{federation.store.notifications.all()[0].id}/test")
        else:
            for form in forms:
                admin.post(PATH, data=form | {"password": "new"})
        taken(box)
        Notifier(federation.store).deliver(0)
    assert sorted(to for _, to in taken(box)) == ["ada@example.org", "bo@example.org"]


@pytest.mark.parametrize("mode", ["ssl", "tls_context"])
def test_the_default_encryption_works_on_port_465(tmp_path, monkeypatch, mode):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "certificate.pem"))
    with smtp_server(**{mode: tls_context(tmp_path)}) as box:
        monkeypatch.setattr(smtp, "TLS_PORT", box.port)
        Email(**box.settings | {"security": "starttls"}, to=["ada@example.org"]).send(Notice("1", "s", "text", {}))
    assert len(box.mails) == 1


def test_names_and_domains_may_have_any_letters():
    with smtp_server() as box:
        sender = {"sender": "Müller, IT <it@bücher.example>"}
        email = Email(**box.settings | sender, to=["ada@straße.example", "jörg@example.org"])
        outcome = email.attempt(Notice("1", "subject", "text", {}))
    (mail,) = box.mails
    assert mail["From"] == '"Müller, IT" <it@xn--bcher-kva.example>'
    assert mail["Delivered-To"] == "ada@xn--strae-oqa.example" and "jörg@example.org (553" in outcome.rejection


def test_a_sites_text_stays_text_in_slack_and_teams():
    def body(format, text):
        request = Webhook(url="https://chat.example", format=format).request(Notice("1", "", text, {}, "https://c"), 0)
        return json.loads(request["content"])

    assert body("chat", "R&D @all lee@x.example")["text"] == "R&amp;D @\u200ball lee@x.example"
    (attachment,) = body("teams", "[a](b)\nhttps://c")["attachments"]
    text, link = (block["inlines"][0] for block in attachment["content"]["body"])
    assert text == {"type": "TextRun", "text": "[a](b)"} and link["selectAction"]["url"] == "https://c"
    assert len(json.dumps(body("teams", "字\n" * 9000))) < 28_000


def test_addresses_are_found_in_a_contact():
    contact = "Dr. Lee <lee@x.example>, @lee, r&d@x.example or o'neil@x.example."
    assert addresses_in(contact) == ("lee@x.example", "o'neil@x.example")


def test_a_long_wait_is_mailed_once_to_admins_and_to_the_sites_contact(federation, console, box):
    def mails_after(minutes):
        federation.now += 60 * minutes
        federation.poll("cleveland", "hungarian", "switzerland", "va")
        LongWaits(federation.store, console).queue_messages()  # new objects, as after a restart
        Notifier(federation.store).deliver(0)
        mails, box.mails = box.mails, []
        return [mail for mail in mails if "later" in mail["Subject"]]

    federation.add_run("later", cohort={"min": 4})
    console.describe_client("va", Profile(contact="Dr. Roux <roux@va.example>"), "ada")
    for site in ("va", "cleveland"):
        console.suspend(site, "ada")
    federation.store.rounds.explain(federation.attempt("later").key, "2 clients are ready, 4 are needed")
    assert not mails_after(0) and not mails_after(14)
    admins, contact = mails_after(1)
    assert "va: suspended by ada. Contact: Dr. Roux" in admins.get_content()
    assert "no e-mail address: cleveland" in admins.get_content()
    assert contact["Delivered-To"] == "roux@va.example" and "va: suspended by ada" in contact.get_content()
    assert "cleveland" not in contact.get_content()
    assert not mails_after(60) and not mails_after(60)

    federation.store.runs.pause("later", "the disk is full")
    assert not mails_after(0)
    (admins,) = mails_after(15)
    assert "the disk is full" in admins.get_content()


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_pause_after_a_restore_is_mailed_unless_it_ends_before_the_mail_is_sent(federation, console, box, is_stopped):
    federation.add_run("later")
    federation.store.restores.record()
    for _check in range(2):
        federation.now += 15 * 60
        LongWaits(federation.store, console).queue_messages()
    if is_stopped:
        console.stop_run("later", "ada")
        LongWaits(federation.store, console).queue_messages()
    Notifier(federation.store).deliver(0)

    waits = [mail.get_content() for mail in box.mails if "The run later has waited" in mail.get_content()]
    assert len(waits) == (not is_stopped)
    assert all("restored from a backup" in text for text in waits)


def test_the_contact_of_a_revoked_site_is_not_told_about_a_run(federation, console, box):
    federation.add_run("later", cohort={"min": 4, "clients": ["cleveland", "hungarian", "switzerland", "va"]})
    console.describe_client("va", Profile(contact="roux@va.example"), "ada")
    console.revoke("va", "ada")
    federation.store.rounds.explain(federation.attempt("later").key, "3 clients are ready, 4 are needed")
    for _check in range(2):
        federation.now += 15 * 60
        federation.poll("cleveland", "hungarian", "switzerland")
        LongWaits(federation.store, console).queue_messages()
    Notifier(federation.store).deliver(0)

    (admins,) = [mail for mail in box.mails if "later" in mail["Subject"]]
    assert "va: an admin has revoked it" in admins.get_content() and "Not notified" not in admins.get_content()


@pytest.mark.parametrize(("topic", "topics"), [("offline", ("waiting", "offline")), ("finished", ("finished",))])
def test_earlier_subscriptions_to_problems_get_long_waits(federation, admin, console, topic, topics):
    with webhook_server() as (url, _):
        admin.post(PATH, data={"url": url, topic: "on"})
    (stored,) = console.notifications()
    assert stored.settings.topics == (topic,)
    federation.overwrite(tables.notification, settings=stored.settings.model_dump(mode="json"))
    assert console.notifications()[0].settings.topics == topics


def test_the_mail_about_a_failed_run_names_the_first_error_of_a_site(federation, box):
    federation.add_run("later")
    federation.choose("later", "cleveland", "hungarian", "va")
    federation.fail_client("later", "va", Why.SITE_FAILED(error="trainer_failed", why="KeyError in task.py"))
    federation.fail_attempt("later", Why.CLIENTS_LEFT(n=2, state="collecting", needed=3), retry=False)
    Notifier(federation.store).deliver(0)
    assert "\nva: KeyError in task.py\n" in box.mails[0].get_content()
