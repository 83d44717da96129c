"""Behind nginx under a path: Chromium signs in through a real provider and with a second factor, and agents train.

It needs three programs:

    apt-get install nginx-light chromium nodejs npm
    npm install --prefix ~/oidc oidc-provider@9 && export NODE_PATH=~/oidc/node_modules

nginx gets the configuration from deploy/nginx.conf. The pages are on localhost and the provider is on 127.0.0.1: two
sites for a browser, as in real use.
"""

import datetime as dt
import json
import os
import re
import shutil
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from murmur.client import Client
from murmur.clients.site.record import FILE, Record
from murmur.coordinator import tls

from ..authenticator import code_at
from ..command import murmur
from .servers import free_ports, server
from .sites import NAMES, TASKS, begun, enroll_arguments

pytestmark = pytest.mark.release

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM, NGINX, NODE = map(shutil.which, ("chromium", "nginx", "node"))
PACKAGE = Path(os.environ.get("NODE_PATH", ""), "oidc-provider")
RECIPE = 'name = "t"\ntask = "t"\nrounds = 2\nmetrics = ["loss"]\n[cohort]\nmin = 3\n'
# Its form accepts any name and password. It gives groups only as user info.
PROVIDER = """
const [, entry, port, callback] = process.argv;
const { default: Provider } = await import(entry);
new Provider(`http://127.0.0.1:${port}`, {
  clients: [{ client_id: "murmur", client_secret: "for tests+", redirect_uris: [callback] }],
  pkce: { required: () => true },
  claims: { openid: ["sub"], profile: ["preferred_username", "groups"] },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, preferred_username: sub, groups: [`${sub}s`] }) }),
}).listen(Number(port), "127.0.0.1");
"""
SETTINGS = """
[coordinator]
public_url = "{url}/"
proxy_certificate = true
trusted_proxies = ["127.0.0.1"]
[coordinator.oidc]
issuer = "{issuer}"
client_id = "murmur"
roles = {{ admin = "leads" }}
passwords = false
"""


def nginx_configuration(folder: Path, port: int, coordinator: Path) -> Path:
    block = (Path(__file__).parents[2] / "deploy" / "nginx.conf").read_text()
    backend = json.loads((coordinator / "operator.json").read_text())["local"].removeprefix("https://")
    block = block.replace("127.0.0.1:8443", backend).replace("203.0.113.5:8443", f"127.0.0.1:{port}")
    block = block.replace("/etc/nginx/murmur/ca.pem", f"{coordinator}/tls/ca.pem")
    block = block.replace("/etc/nginx/murmur", str(folder))
    temporary = "".join(f"{k}_temp_path {folder}/{k};" for k in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    head = f"daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{}}"
    (folder / "nginx.conf").write_text(f"{head}\nhttp {{ access_log {folder}/access; {temporary}\n{block}}}")
    return folder / "nginx.conf"


@pytest.mark.skipif(not (CHROMIUM and NGINX and NODE and PACKAGE.exists()), reason="see this file's docstring")
def test_single_sign_on_a_second_factor_and_training_behind_nginx(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    port, provider_port = free_ports(2)
    url, issuer = f"https://localhost:{port}/murmur", f"http://127.0.0.1:{provider_port}"
    proxy = tls.ensure(tmp_path / "proxy", ("localhost",), now=dt.datetime.now(dt.UTC))  # the hospital's own CA
    (tmp_path / "murmur.toml").write_text(SETTINGS.format(url=url, issuer=issuer))
    monkeypatch.setenv("MURMUR_CONFIG", str(tmp_path / "murmur.toml"))
    monkeypatch.setenv("MURMUR_OIDC_SECRET", "for tests+")
    monkeypatch.setenv("SSL_CERT_FILE", str(proxy.ca))
    with ExitStack() as stack:
        sites = stack.enter_context(begun(tmp_path, RECIPE))
        for name in ("MURMUR_CONFIG", "MURMUR_OIDC_SECRET"):
            monkeypatch.delenv(name)
        node = NODE, "--input-type=module", "-e", PROVIDER, PACKAGE / "lib/index.js", provider_port
        stack.enter_context(server(provider_port, tmp_path / "provider.log", *node, f"{url}/login/callback"))
        configuration = nginx_configuration(tmp_path / "proxy", port, sites.data)
        stack.enter_context(server(port, tmp_path / "nginx.log", NGINX, "-e", "stderr", "-c", configuration))
        browser = stack.enter_context(playwright.sync_playwright()).chromium.launch(executable_path=CHROMIUM)
        murmur("coordinator", "sign-in", "--require-second-factor", "--token-days", "30", "--data", sites.data)

        def through_provider(user: str):
            page = browser.new_page(ignore_https_errors=True)
            page.set_default_timeout(120_000)
            page.route(lambda to: not to.startswith((f"https://localhost:{port}/", issuer)), lambda r: r.abort())
            page.goto(f"{url}/clients")
            page.get_by_role("link", name="Continue with single sign-on").click()
            page.fill("[name=login]", user)
            page.fill("[name=password]", "any")
            page.get_by_role("button", name="Sign-in").click()
            page.get_by_role("button", name="Continue").click()
            return page

        def press(name: str) -> None:
            page.get_by_role("button", name=name).click()

        assert "in none of Murmur's groups" in through_provider("guest").get_by_role("alert").inner_text()
        page = through_provider("lead")
        secret = page.inner_text("#key")
        page.fill("#code", code_at(secret, time.time()))
        press("Confirm")
        assert len(page.inner_text("#codes").split()) == 10
        page = through_provider("lead")
        page.locator("#code").wait_for()
        page.fill("#code", code_at(secret, time.time() + 30))
        press("Confirm")
        page.wait_for_url(f"{url}/clients")

        for k, name in enumerate(NAMES):
            page.get_by_label("Name of the site").fill(name)
            press("Invite")
            command = enroll_arguments(page.inner_text("#join"))
            assert command[2].endswith(f"@localhost:{port}/murmur?ca=system")
            task = "--task", f"t={TASKS}:Line", "--option", f"t.seed={k}", "--option", "t.rows=6"
            assert not murmur(*command, "--dir", tmp_path / name, *task).code
            page.get_by_role("link", name="Show new entries").click()  # appears through the event stream
            press(f"Approve {name}")
            sites.start_agent(name)
        page.get_by_role("link", name="Settings").click()
        page.get_by_label("Purpose").fill("training")
        page.select_option("#token-role", "researcher")
        press("Create token")
        token = page.inner_text("#token")
        page.get_by_role("link", name="Overview", exact=True).click()
        start = "run", "start", sites.recipe, "--task", f"{TASKS}:Line", "--option", "seed=0", "--option", "rows=6"
        done = murmur(*start, "--watch", environment={"MURMUR_URL": f"{url}/", "MURMUR_TOKEN": token})
        assert done.code == 0, done.err + done.out
        with Client(url, token) as api:
            run = api.runs(limit=1)[0]
            assert (run.state, run.created_by, api.versions(run.id)[0].contributors) == ("finished", "lead", 3)
        page.locator(f'a[href="/murmur/runs/{run.id}"]').first.click()  # in a fragment of the stream
        page.locator("h1[data-state=finished]").wait_for()
        press("Sign out")
        page.wait_for_url(lambda to: to.startswith(f"{url}/login"))  # the stream may reload the page first

        with closing(Record(tmp_path / NAMES[0] / FILE)) as record:
            kinds = {message.kind for message in record.outgoing.sent()}
        assert "update" in kinds and "other" not in kinds
        requests = re.findall(r'"[A-Z]+ (\S+) HTTP/1.1" (\d+)', (tmp_path / "proxy" / "access").read_text())
        assert [(path, status) for path, status in requests if not path.startswith("/murmur/") or status == "404"] == []
        assert murmur("audit", "verify-log", "--data", sites.data).code == 0
