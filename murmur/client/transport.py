"""The HTTP layer of the Python client: TLS, the token, a retry after a restart, streams, and errors from responses."""

import hashlib
import ssl
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from pydantic import BaseModel

from murmur.client.access import Access, read_access, tls_context
from murmur.protocol.errors import (
    MurmurError,
    NotAllowed,
    NotAuthenticated,
    TooLarge,
    Unavailable,
    from_problem,
)
from murmur.protocol.joining import without_credentials
from murmur.protocol.system.connection_failures import describe_failure
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.proxies import proxy_for, transport_to
from murmur.protocol.version import PROTOCOL_HEADER, PROTOCOL_VERSION, mismatch, parse_version
from murmur.protocol.views import EventView

READ_S = 60.0  # the default timeout for reading from a response
TO_TRUST = "To trust a CA, set MURMUR_CA to its PEM file, such as a copy of the coordinator's tls/ca.pem"
NOT_UNDERSTOOD = (400, 404, 405)  # the statuses for a field or a route that a coordinator lacks
TIMEOUT = httpx.Timeout(30, read=READ_S)


class Transport:
    """The base class of `Client`, which sends authenticated requests to a coordinator's API under `/v1/admin`."""

    _access = Access(url="", token="")
    data_folder: Path | None = None  # `Access.data`, for the commands in messages

    def __init__(self, access: Access, timeout_s: float | None) -> None:
        """Prepare the HTTP client, without connecting yet.

        Args:
            access: The coordinator's address and token. Requests go to its local address if it has one.
            timeout_s: The timeout of requests; None for the default.

        Raises:
            OperatorError: The file with the certificate authority can't be read.
        """
        verify: Any = tls_context(access) or True

        self.url = access.url
        self.data_folder = access.data
        base_url = access.local or access.url
        if base_url.startswith("http://"):  # no TLS, and loading the system's certificates would take 50 ms
            verify = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

        self._access = access
        self._http = httpx.Client(
            base_url=base_url,
            event_hooks={"request": [self._sign]},
            timeout=timeout_s or TIMEOUT,
            transport=transport_to(base_url, verify),
        )

    def _request(self, method: str, path: str, **options: Any) -> httpx.Response:
        """Send a request, and return its successful response.

        A restart of the coordinator on this machine replaces the token. So if the token is rejected and its file has
        changed, the request is sent once more, unless its body is an open file, which has already been read.

        Args:
            method: The HTTP method.
            path: The path after `/v1/admin`.
            **options: Arguments of `httpx.Client.request`.

        Raises:
            Unavailable: The coordinator can't be reached.
            MurmurError: The response reports an error.
        """
        used_access = self._access
        with self._explaining_failures():
            response = self._http.request(method, f"/v1/admin{path}", **options)
            has_new_access = response.status_code == 401 and self._has_newer_access(used_access)
            if has_new_access and not hasattr(options.get("content"), "read"):
                response = self._http.request(method, f"/v1/admin{path}", **options)

        raise_for_error(response)
        return response

    @contextmanager
    def _explaining_failures(self) -> Generator[None]:
        """Raise Unavailable if a connection fails inside the block."""
        try:
            yield
        except httpx.TransportError as error:
            address = without_credentials(self.url)
            url = str(self._http.base_url)
            failure = describe_failure(error, url, proxy_for(url), to_trust=TO_TRUST)
            self._reload_access()  # for the next request
            raise Unavailable(f"the coordinator at {address} cannot be reached: {failure}") from None

    def _request_json(self, method: str, path: str, **options: Any) -> Any:
        """Send a request, and return the JSON document in its response."""
        return parse_json(self._request(method, path, **options))

    def _get_many[V: BaseModel](self, view_type: type[V], path: str, **options: Any) -> list[V]:
        """Get a JSON list, and return its elements as objects of this type."""
        return [view_type.model_validate(row) for row in self._request_json("GET", path, **options)]

    def _download(self, path: str, target: Path, sha256: str) -> None:
        """Write a response to a file, which appears only if it has this hash."""
        digest = hashlib.sha256()
        with self._explaining_failures(), self._http.stream("GET", f"/v1/admin{path}") as response:
            raise_for_error(response)
            with whole_file(target) as file:
                for chunk in response.iter_raw(1 << 20):
                    digest.update(chunk)
                    file.write(chunk)
                if digest.hexdigest() != sha256:
                    raise Unavailable("the download is damaged: try again")

    def _stream(self, run: str, after: int, until: float | None = None) -> Iterator[EventView | None]:
        """Yield a run's server-sent events from one connection, and None for each other line, such as a keep-alive.

        Args:
            run: The run's id.
            after: Skip events up to this id.
            until: A deadline on the clock `time.monotonic`. The read timeout is at most the time that is left now.
        """
        read_s = READ_S
        if until is not None:
            remaining_s = until - time.monotonic()
            read_s = max(0.01, min(READ_S, remaining_s))

        params = {"run": run, "after": after}
        timeout = httpx.Timeout(30, read=read_s)
        with self._http.stream("GET", "/v1/admin/events/stream", params=params, timeout=timeout) as response:
            raise_for_error(response)
            for line in response.iter_lines():
                if line.startswith("data: "):
                    yield EventView.model_validate_json(line.removeprefix("data: "))
                else:
                    yield None

    def _sign(self, request: httpx.Request) -> None:
        """Add the token to a request. One to the local address also gets the public name, which the certificate has."""
        request.headers["Authorization"] = f"Bearer {self._access.token}"
        if self._access.local:
            public_url = httpx.URL(self._access.url)
            request.headers["Host"] = public_url.netloc.decode()
            request.extensions = {**request.extensions, "sni_hostname": public_url.host}

    def _has_newer_access(self, used: Access) -> bool:
        """Return whether the address or the token differs from a request's. Another thread may have reloaded them."""
        self._reload_access()
        return self._access != used

    def _reload_access(self) -> None:
        """Read the address and the token from their file again, if they have one.

        A restart of the coordinator on this machine rewrites that file.
        """
        if self._access.file is None:
            return
        try:
            access = read_access(self._access.file)
        except OSError, ValueError:  # the file is being written
            return

        self._access = access
        self.url = access.url
        self._http.base_url = access.local or access.url


def raise_for_error(response: httpx.Response) -> None:
    """Raise the `MurmurError` that an unsuccessful response stands for; do nothing for a successful one.

    A coordinator describes each error in a JSON problem document with a `code`. Any other body is taken for a proxy's.
    """
    if response.is_success:
        return

    version = response.headers.get(PROTOCOL_HEADER)
    if version not in (None, str(PROTOCOL_VERSION)) and response.status_code in NOT_UNDERSTOOD:
        raise mismatch(coordinator=parse_version(version), peer=PROTOCOL_VERSION, peer_name="this program")

    response.read()  # a streamed response has not loaded its body yet
    try:
        document = response.json()
    except ValueError:
        document = None
    if not isinstance(document, dict) or "code" not in document:
        raise _gateway_error(response)

    error = from_problem(document)
    if isinstance(error, NotAuthenticated):
        raise NotAuthenticated("the coordinator rejects this token: create another one with `murmur coordinator token`")
    raise error


def parse_json(response: httpx.Response) -> Any:
    """Return the JSON document in a response. Raise a `MurmurError` for any other body, such as a proxy's page."""
    try:
        return response.json()
    except ValueError:
        raise _gateway_error(response) from None


def _gateway_error(response: httpx.Response) -> MurmurError:
    """Return the error for a response that is not in the coordinator's format, with its status as the fact `gateway`.

    Such a response usually comes from a proxy. Its text is left out, because it is a page for browsers.
    """
    status = response.status_code
    if status == 413:
        return TooLarge(
            "a proxy refuses an upload of this size (413): raise its limit, in nginx client_max_body_size, or run the "
            "command on the coordinator's machine",
            gateway=status,
        )

    error_type = NotAllowed if 400 <= status < 500 else Unavailable
    message = f"the answer {status} is not a coordinator's: check the address, and any proxy on the way"
    return error_type(message, gateway=status)
