"""How the Python client and the commands find a coordinator's address and API token."""

import json
import os
import ssl
from dataclasses import dataclass, field, replace
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import environment
from murmur.protocol.system.commands import command_line


@dataclass(frozen=True, kw_only=True, slots=True)
class Access:
    """The address and API token of a coordinator.

    Attributes:
        url: The coordinator's public address.
        token: The API token.
        ca: A PEM file with the certificate authority to trust; empty for those of the system.
        local: The address at which commands on the coordinator's machine reach it, whatever DNS says about `url`.
            It is empty on other machines.
        file: The file that these values were read from, if any. Each start of the coordinator writes a new token there.
        data: The data folder, if the caller has named one. The commands in messages name it too.
    """

    url: str
    token: str
    ca: str = ""
    local: str = ""
    file: Path | None = None
    data: Path | None = field(default=None, compare=False)


def find_access(data: Path | None = None) -> Access:
    """Find a coordinator's address and token, in environment variables or in its data folder on this machine.

    Args:
        data: The coordinator's data folder. Without it, `MURMUR_URL` is used with `MURMUR_TOKEN` and the optional
            `MURMUR_CA`. If `MURMUR_URL` is not set either, the coordinator's settings name the folder.

    Raises:
        OperatorError: No coordinator or no token was found. The message says what to set.
    """
    url = os.environ.get("MURMUR_URL")
    if url and data is None:
        token = environment.variable("MURMUR_TOKEN")  # or from the file that MURMUR_TOKEN_FILE names
        if not token:
            raise OperatorError(
                "MURMUR_URL is set, but MURMUR_TOKEN is not: create a token with `murmur coordinator token`"
            )
        return Access(url=url, token=token, ca=os.environ.get("MURMUR_CA", ""))

    folder = data
    if folder is None:
        from murmur.coordinator.settings import Settings

        folder = Settings.read().data

    try:
        access = replace(read_access(folder / "operator.json"), data=data)
    except FileNotFoundError:
        if (folder / "murmur.db").exists():
            serve_command = command_line("murmur", "coordinator", "serve", data=data)
            raise OperatorError(f"the coordinator in {folder} has never been started: run `{serve_command}`") from None
        raise OperatorError(
            f"there is no coordinator in {folder}: name its data folder with --data, or set MURMUR_URL and "
            "MURMUR_TOKEN for another machine"
        ) from None
    except PermissionError:
        raise OperatorError(
            f"no permission to read {folder}/operator.json: run this as the coordinator's user"
        ) from None
    _refuse_other_folder(access, folder)
    return access


def choose_access(coordinator: str | Access | None, token: str | None, ca: str | Path | None) -> Access:
    """Return the access that the arguments of `Client` describe.

    Args:
        coordinator: An address, a complete `Access`, or None to use `find_access`.
        token: The API token for an address; by default `MURMUR_TOKEN`.
        ca: The PEM file to trust for an address; by default `MURMUR_CA`.

    Raises:
        OperatorError: The address lacks its scheme or a token, or `token` or `ca` come without an address.
    """
    if not isinstance(coordinator, str):
        if token or ca:
            raise OperatorError("token and ca need the coordinator's address: Client(url, token)")
        return coordinator or find_access()

    if not coordinator.startswith(("https://", "http://")):
        raise OperatorError("a coordinator's address starts with https://, as in https://coordinator.example:8443")
    token = token or environment.variable("MURMUR_TOKEN")
    if not token:
        raise OperatorError(
            "an address needs a token: create one with `murmur coordinator token`, and pass it or set MURMUR_TOKEN"
        )
    return Access(url=coordinator, token=token, ca=str(ca or os.environ.get("MURMUR_CA", "")))


def read_access(file: Path) -> Access:
    """Read the `operator.json` that a coordinator writes into its data folder when it starts."""
    return Access(**json.loads(file.read_text()), file=file)


def tls_context(access: Access) -> ssl.SSLContext | None:
    """Return a context that trusts an access's CA, or None for the default. Raise OperatorError for an unreadable CA.

    A coordinator on this machine names no CA if its certificate is its organization's. `MURMUR_CA` then adds one.
    """
    is_local_https = access.file is not None and access.url.startswith("https:")
    ca = access.ca or (os.environ.get("MURMUR_CA", "") if is_local_https else "")
    if not ca:
        return None
    try:
        context = ssl.create_default_context(cafile=ca)
    except OSError as error:  # includes SSLError
        raise OperatorError(f"cannot read the certificates in {ca}: {error.strerror}") from None
    if not access.ca:
        context.load_default_certs()
    return context


def _refuse_other_folder(access: Access, folder: Path) -> None:
    """Raise OperatorError if the access was written in another folder, to whose coordinator it would lead."""
    recorded_ca = Path(access.ca)
    own_ca = folder / "tls" / "ca.pem"
    if recorded_ca.parts[-2:] != own_ca.parts[-2:] or not own_ca.exists():
        return
    if os.path.exists(recorded_ca) and recorded_ca.samefile(own_ca):
        return

    serve_command = command_line("murmur", "coordinator", "serve", data=folder)
    raise OperatorError(
        f"{folder} was moved or copied from {recorded_ca.parents[1]}, and its coordinator has not started since: run "
        f"`{serve_command}`. A copy must not use the original's port, database or model store"
    )
