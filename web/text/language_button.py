"""The viewer's language and the button that changes it, shared by all pages."""

from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.errors import BadRequest

from ..security import local_path_or_root
from .language import LANGUAGES, _, preferred_language

COOKIE = "murmur-language"  # set when a language was chosen; not secret, and shared by all pages of a host
COOKIE_S = 365 * 24 * 3600


def language_of(request: Request) -> str:
    """Return the tag of the language in which to answer a request, from its cookie or else its browser's settings."""
    return preferred_language(request.cookies.get(COOKIE), request.headers.get("accept-language", ""))


def choose(language: str, back: str, *, secure: bool) -> Response:
    """Return a redirect to the page `back` that also stores the chosen language in this browser, for all its users.

    Args:
        language: The language's tag.
        back: The address to return to. Only a path on this host is followed.
        secure: Whether the browser may send the cookie only over HTTPS.

    Raises:
        BadRequest: Murmur does not have this language.
    """
    if language not in LANGUAGES:
        raise BadRequest(_("Murmur does not speak {language}.", language=language))

    response = RedirectResponse(local_path_or_root(back), 303)
    response.set_cookie(COOKIE, language, max_age=COOKIE_S, path="/", secure=secure, httponly=True, samesite="lax")
    return response


def address(request: Request) -> str:
    """Return the requested page's path and query, for returning to it."""
    query = f"?{request.url.query}" if request.url.query else ""
    return local_path_or_root(quote(request.url.path) + query)
