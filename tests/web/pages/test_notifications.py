"""E-mails and webhooks, from the form to a real SMTP server and a real HTTP server."""

import ssl
import subprocess

import pytest
from aiosmtpd.smtp import AuthResult

from murmur.coordinator.sinks import Follower
from murmur.coordinator.sinks.notifier import RETRY_S, Notifier
from murmur.protocol.availability import Availability, Wait
from murmur.protocol.errors import Unavailable
from murmur.protocol.system.delivery import Email, Notice
from murmur.protocol.views.accounts import Profile
from murmur.protocol.views.notifications import TOPICS

from ...mailbox import smtp_server, webhook_server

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
    key, certificate, logins = tmp_path / "key.pem", tmp_path / "certificate.pem", []
    request = "req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)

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
