"""Opens every page that links lead to, as a curious person would."""

import re
from collections import Counter, deque
from http import HTTPStatus
from urllib.parse import urldefrag, urljoin, urlsplit

import httpx

from .markup import Tags

MOST_ALIKE = 3  # pages whose addresses differ only in numbers, such as a run's rounds


def follow_every_link(browser: httpx.Client, start: str = "/") -> dict[str, str]:
    """Return the HTML of all pages of a server by address. Any link that leads to an error fails the test."""
    pages: dict[str, str] = {}
    broken: list[str] = []
    linked_from = {start: ""}
    alike = Counter[str]()

    addresses = deque([start])
    while addresses:
        address = addresses.popleft()
        response = browser.get(address, follow_redirects=True)
        if response.status_code not in (HTTPStatus.OK, HTTPStatus.GONE):  # a deleted run has a page that says so
            broken.append(f"{linked_from[address]} links to {address}: {response.status_code}")
        elif response.headers["content-type"].startswith("text/html"):
            pages[address] = response.text

        for link in _links(pages.get(address, ""), address):
            shape = re.sub(r"(?<=[/=@])\d+\b|[0-9a-f]{64}|(?<=[?&])(sort|column|by|scale)=[^&]*", "", link)
            if link not in linked_from and alike[shape] < MOST_ALIKE:
                alike[shape] += 1
                linked_from[link] = address
                addresses.append(link)

    assert not broken, "\n".join(broken)
    return pages


def _links(html: str, address: str) -> list[str]:
    """Return the addresses on the same server that a page links to or loads."""
    targets = (attributes.get("href") or attributes.get("src") for _, attributes in Tags(html).tags)
    return [urldefrag(urljoin(address, target)).url for target in targets if target and not urlsplit(target).scheme]
