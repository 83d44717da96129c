from murmur.clients.site.page_routes import site_app
from murmur.web.request_limits import MAX_BODY_BYTES

from ...large_bodies import CHUNK, bytes_read_by_route


def test_no_route_of_the_sites_page_reads_more_than_the_limit(party):
    app = site_app(party.site("alpha"), port=8000, key="k" * 64)
    bytes_read = bytes_read_by_route(app, {"host": "127.0.0.1:8000", "sec-fetch-site": "same-origin"})
    assert "POST /language" in bytes_read
    assert max(bytes_read.values()) <= MAX_BODY_BYTES + len(CHUNK)
