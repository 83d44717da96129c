"""Sign-in through a second real provider, LemonLDAP::NG, with its demonstration users. It needs:

    apt-get install liblemonldap-ng-portal-perl
    apt-get install lib{crypt-openssl-bignum,gd-securityimage,image-magick,io-string,string-random}-perl

Unlike the provider in test_sign_in.py, it signs its user info, and names a further audience in its ID tokens.
"""

import html
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from joserfc.jwk import RSAKey

from ..command import murmur
from .servers import free_ports, server

pytestmark = pytest.mark.release

PORTAL = Path("/usr/share/lemonldap-ng/portal")
SECRET = "for-tests"
INI = """
[all]
logLevel = info
logger = Lemonldap::NG::Common::Logger::Std
[configuration]
type = File
dirName = {folder}
[portal]
templateDir = {portal}/templates
staticPrefix = /static
languages = en
"""


def is_installed() -> bool:
    if not (shutil.which("plackup") and PORTAL.exists()):
        return False
    modules = "-MLemonldap::NG::Portal::Captcha::SecurityImage", "-MLemonldap::NG::Portal::Issuer::OpenIDConnect"
    return subprocess.run(["perl", *modules, "-e1"], capture_output=True).returncode == 0


def portal_configuration(folder: Path, issuer: str, callback: str) -> dict[str, Any]:
    key = RSAKey.generate_key(2048)
    storage = {"Directory": str(folder), "LockDirectory": str(folder)}
    client = {
        "ClientID": "murmur",
        "ClientSecret": SECRET,
        "RedirectUris": callback,
        "RequirePKCE": 1,
        "BypassConsent": 1,
        "IDTokenSignAlg": "RS512",
        "UserInfoSignAlg": "RS256",
        "AdditionalAudiences": "archive",
    }
    return {
        "cfgNum": 1,
        "cfgDate": 1,
        "locationRules": {"127.0.0.1": {"default": "accept"}},
        "portal": f"{issuer}/",
        "domain": "127.0.0.1",
        "key": "for tests",
        "securedCookie": 0,
        "authentication": "Demo",
        "userDB": "Same",
        "whatToTrace": "uid",
        "globalStorage": "Apache::Session::File",
        "globalStorageOptions": storage,
        "persistentStorage": "Apache::Session::File",
        "persistentStorageOptions": storage,
        "localSessionStorage": "Cache::FileCache",
        "localSessionStorageOptions": {"cache_root": str(folder / "cache")},
        "issuerDBOpenIDConnectActivation": 1,
        "oidcServiceMetaDataIssuer": issuer,
        "oidcServiceKeyIdSig": "one",
        "oidcServicePrivateKeySig": key.as_pem(private=True).decode(),
        "oidcServicePublicKeySig": key.as_pem(private=False).decode(),
        "oidcServiceIgnoreScopeForClaims": 1,
        "oidcRPMetaDataOptions": {"murmur": {f"oidcRPMetaDataOptions{name}": value for name, value in client.items()}},
        "oidcRPMetaDataExportedVars": {"murmur": {"preferred_username": "uid", "email": "mail", "groups": "groups"}},
    }


class Deployment:
    """The provider, and coordinators that use it one after the other."""

    def __init__(self, folder: Path, port: int, provider_port: int) -> None:
        self._folder = folder
        self._port = port
        self.url = f"http://127.0.0.1:{port}"
        self.issuer = f"http://127.0.0.1:{provider_port}"

    @contextmanager
    def coordinator(self, secret: str = SECRET, **oidc: object) -> Iterator[None]:
        settings = {"issuer": self.issuer, "client_id": "murmur"} | oidc
        variables = {"MURMUR_OIDC": json.dumps(settings), "MURMUR_OIDC_SECRET": secret, "MURMUR_PUBLIC_URL": self.url}
        environment = [f"{name}={value}" for name, value in variables.items()]
        serve = "coordinator", "serve", "--data", self._folder / "data", "--port", self._port, "--insecure-http"
        command = "env", *environment, sys.executable, "-m", "murmur", *serve
        with server(self._port, self._folder / "coordinator.log", *command):
            yield

    def sign_in(self, user: str) -> str:
        """Fill in the provider's form as a browser would. Returns the refusal, or "" if the dashboard then opens."""
        with httpx.Client(
            follow_redirects=True, trust_env=False, timeout=120, headers={"accept": "text/html"}
        ) as browser:
            form = browser.get(f"{self.url}/login/provider")
            assert str(form.url).startswith(self.issuer), form.text
            hidden = re.findall(r'<input[^>]*type="hidden"[^>]*name="(\w+)"[^>]*value="([^"]*)"', form.text)
            page = browser.post(form.url, data=dict(hidden) | {"user": user, "password": user})
            assert page.url.path == "/login/callback", page.text

            if refusal := re.search(r'role="alert"[^>]*>(.*?)</', page.text, re.DOTALL):
                return html.unescape(refusal[1])
            assert browser.get(f"{self.url}/settings").url.path == "/settings"
            return ""

    def roles(self) -> dict[str, str]:
        users = json.loads(murmur("coordinator", "user", "--data", self._folder / "data", "--json").out)
        return {user["name"]: user["role"] for user in users if user["provider"]}


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    if not is_installed():
        pytest.skip("LemonLDAP::NG is not installed: see this file's docstring")

    port, provider_port = free_ports(2)
    deployment = Deployment(tmp_path, port, provider_port)
    folder = tmp_path / "provider"
    folder.mkdir()
    configuration = portal_configuration(folder, deployment.issuer, f"{deployment.url}/login/callback")
    (folder / "lmConf-1.json").write_text(json.dumps(configuration))
    (folder / "ini").write_text(INI.format(folder=folder, portal=PORTAL))

    plackup = "plackup", "--env", "deployment", "--listen", f"127.0.0.1:{provider_port}", PORTAL / "htdocs/index.psgi"
    with server(provider_port, tmp_path / "provider.log", "env", f"LLNG_DEFAULTCONFFILE={folder / 'ini'}", *plackup):
        yield deployment


def test_groups_in_signed_user_info_give_the_roles(deployment: Deployment):
    with deployment.coordinator(roles={"admin": "timelords", "viewer": "users"}, require_acr="loa-1 loa-2"):
        assert deployment.sign_in("dwho") == deployment.sign_in("rtyler") == ""
    assert deployment.roles() == {"dwho": "admin", "rtyler": "viewer"}

    with deployment.coordinator(roles={"researcher": "timelords"}):
        assert deployment.sign_in("dwho") == ""
        assert "in none of Murmur's groups" in deployment.sign_in("rtyler")
    assert deployment.roles()["dwho"] == "researcher"


@pytest.mark.parametrize(
    ("settings", "refusal"),
    [
        ({"secret": "wrong"}, "invalid_client"),
        ({"require_acr": "loa-4"}, "did not confirm a second factor"),
        ({"groups_claim": "email"}, "does not say that your email is verified"),
    ],
)
def test_refusals_name_their_cause(deployment: Deployment, settings: dict[str, str], refusal: str):
    with deployment.coordinator(roles={"admin": ["timelords", "dwho@badwolf.org"]}, **settings):
        assert refusal in deployment.sign_in("dwho")
    assert not deployment.roles()
