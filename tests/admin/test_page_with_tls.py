"""The admin page over TLS, in a browser that is set up as the manual describes."""

import asyncio
from contextlib import AsyncExitStack, closing

import pytest

from clusterconsensus import Tls
from clusterconsensus.admin import Admin
from clusterconsensus.cli import main as cli
from clusterconsensus.store import Store
from tests.admin.browser import browser, install_certificates, needs_browser, until_shown
from tests.harness.ports import Ports


@pytest.mark.slow
@needs_browser
def test_page_is_shown_only_with_the_client_certificate(tmp_path):
    assert cli(["certs", "cluster", str(tmp_path), "a", "b", "c"]) == 0
    authority, profile = tmp_path / "authority.pem", tmp_path / "browser"
    password = (tmp_path / "client-browser.password").read_text().strip()
    install_certificates(profile, authority, tmp_path / "client-browser.p12", password)

    async def main(members, addresses):
        async with AsyncExitStack() as stack:

            async def start(name):
                files = (tmp_path / f"member-{name}.{suffix}" for suffix in ("pem", "key"))
                tls = Tls(certificate=next(files), key=next(files), authority=authority)
                store = Store(name, members=members, directory=tmp_path / name, tls=tls)
                await stack.enter_async_context(store)
                admin = Admin(store, address=addresses[name], others=addresses, tls=tls)
                await stack.enter_async_context(admin)
                return store

            store, *_ = await asyncio.gather(*map(start, members))
            await store.queue("mail").put("x")
            url = f"https://{addresses['a']}/"
            async with browser(profile) as page:
                await page.open(url)
                await until_shown(page, "#members", "master", "follower", without="no status")
                await until_shown(page, "#verdict", "All is well")
                await until_shown(page, "#queues", "mail")
                assert not page.complaints
            (profile / ".pki" / "nssdb" / "key4.db").unlink()  # the private key
            async with browser(profile) as page:
                refused = await page.ask("Page.navigate", url=url)
                assert refused["errorText"].startswith("net::ERR_")
                assert "ERR_CERT_" not in refused["errorText"], "the browser still trusts the CA"

    with closing(Ports()) as ports:
        members, addresses = ({name: ports.take() for name in "abc"} for _ in range(2))
        asyncio.run(asyncio.wait_for(main(members, addresses), 140))
