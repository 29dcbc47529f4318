"""The findings about a real outbox: a stuck one has one, and a moving backlog has none."""

import asyncio

import pytest

from clusterconsensus import Machine, OutboxHandler, Participant, outbox
from clusterconsensus.monitoring import class_health
from clusterconsensus.monitoring.health import findings
from tests.participant.helpers import run
from tests.support.patience import until


class Post(Machine):
    unsent: dict[str, str] = {}  # noqa: RUF012

    def write(self, count: int) -> None:
        self.unsent |= {f"secret-{number}": "hello" for number in range(count)}

    @outbox("unsent")
    def sent(self, key: str, text: str, result: bool) -> None: ...


def member(directory, *functions):
    return Participant(
        cluster="post",
        member="a",
        members={"a": "127.0.0.1:0"},
        state=Post(),
        directory=directory,
        outbox_handlers=[OutboxHandler(Post.sent, each, concurrency=1) for each in functions],
    )


def texts(post):
    return [each.text for each in findings(post.status())]


@pytest.mark.slow
def test_outbox_is_reported_until_it_has_a_handler_that_works(tmp_path, monkeypatch):
    monkeypatch.setattr(class_health, "STUCK_OUTBOX_SECONDS", 0.1)
    is_repaired = asyncio.Event()

    async def send(key, text):
        if not is_repaired.is_set():
            raise TimeoutError(key)
        return True

    async def main():
        async with member(tmp_path) as post:
            await post.call(Post.write, 2)
            [text] = texts(post)
            assert "the outbox unsent has no handler" in text
        async with member(tmp_path, send) as post:
            await until(lambda: "TimeoutError" in str(texts(post)))
            [text] = texts(post)
            assert "the outbox unsent has been stuck" in text
            assert "secret" not in text
            is_repaired.set()
            await until(lambda: not post.state.unsent and not texts(post))

    run(main())


@pytest.mark.slow
def test_item_that_fails_once_does_not_age_behind_a_backlog(tmp_path):
    attempts = []

    async def send(key, text):
        attempts.append(key)
        if len(attempts) == 1:
            raise TimeoutError
        await asyncio.sleep(0.02)
        return True

    async def main():
        async with member(tmp_path, send) as post:
            await post.call(Post.write, 500)
            await until(lambda: "secret-0" not in post.state.unsent)
            assert len(attempts) < 100

    run(main())
