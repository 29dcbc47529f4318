"""A browser with one set of cookies for all hosts, as behind a load balancer."""

import contextlib
import http.client
from http.cookies import SimpleCookie
from typing import NamedTuple

from tests.support.patience import PATIENCE


class Page(NamedTuple):
    status: int
    text: str


NO_RESPONSE = Page(0, "")


class Browser:
    def __init__(self):
        self.cookies = {"csrftoken": "0" * 32}

    def get(self, host, path):
        return self._request(host, "GET", path, None)

    def post(self, host, path, **fields):
        """Submit a form. A value in bytes is the content of a file."""
        lines = []
        for name, value in fields.items():
            file = '; filename="notes.txt"' * isinstance(value, bytes)
            text = value.decode() if file else value
            lines += ["--part", f'Content-Disposition: form-data; name="{name}"{file}', "", text]
        return self._request(host, "POST", path, "\r\n".join([*lines, "--part--", ""]))

    def _request(self, host, method, path, body):
        headers = {
            "Cookie": "; ".join(map("=".join, self.cookies.items())),
            "X-CSRFToken": self.cookies["csrftoken"],
            "Content-Type": "multipart/form-data; boundary=part",
        }
        client = http.client.HTTPConnection(host.address, timeout=2 * PATIENCE)
        with contextlib.closing(client):
            try:
                client.request(method, path, body, headers)
                response = client.getresponse()
                text = response.read().decode()
            except ConnectionError, http.client.IncompleteRead:
                return NO_RESPONSE
        for header in response.headers.get_all("Set-Cookie", ()):
            self.cookies |= {name: each.coded_value for name, each in SimpleCookie(header).items()}
        return Page(response.status, text)
