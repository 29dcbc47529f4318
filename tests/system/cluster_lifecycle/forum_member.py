"""A member of a forum with shared records and a ``frozendict``.

It reads commands as lines of JSON, like ``upgrade_member``.
"""

import asyncio
import json
import sys
from dataclasses import dataclass

from clusterconsensus import Machine, Participant
from clusterconsensus.machine.digests.digest import digest_steps
from tests.system.cluster_lifecycle.application import SETTINGS
from tests.system.cluster_lifecycle.upgrade_member import say


@dataclass
class Author:
    name: str
    posts: int = 0


@dataclass(eq=False)
class Post:
    author: Author
    parent: Post | None
    replies: float = 0


class Forum(Machine, atomic_since=1):
    authors: dict[str, Author] = {}  # noqa: RUF012
    posts: dict[int, Post] = {}  # noqa: RUF012
    tags: frozendict[str, list[int]] = frozendict()
    title: str = "forum"

    def reply(self, name: str) -> int:
        number = len(self.posts)
        author = self.authors.setdefault(name, Author(name))
        author.posts += 1
        parent = self.posts.get(number // 2)
        self.posts[number] = Post(author, parent)
        if parent:
            parent.replies += 1
            parent.author.posts += 1
        self.tags |= {name: [*self.tags.get(name, ()), number]}
        return author.posts

    def entangle(self) -> None:
        self.posts[0].parent = self.posts[1]
        self.title = None


def describe(forum):
    """Return the state as text, with the key of each shared record in its place."""
    keys = {id(each): key for key, each in (forum.authors | forum.posts).items()}
    posts = [
        (keys.get(id(each.author)), keys.get(id(each.parent)), each.replies)
        for each in forum.posts.values()
    ]
    return repr((forum.authors, posts, forum.tags, forum.title))


def digests(forum, level):
    steps = digest_steps(forum, *([level] if digest_steps.__defaults__ else []))
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        return finished.value


async def reply(member):
    return [await member.call(Forum.reply, name) for name in ("ada", "bob", "ada")]


async def entangle(member):
    await member.call(Forum.entangle)


async def snapshot(member):
    await member.snapshot()


async def report(member):
    status = member.status()
    return {
        "text": await member.read(describe),
        "digests": await member.read(lambda forum: digests(forum, status.feature_level)),
        "divergences": status.divergences,
        "level": status.feature_level,
        "mismatched": getattr(status, "mismatched_attributes", []),
    }


async def main():
    order = json.loads(sys.argv[1])
    commands = {each.__name__: each for each in (reply, entangle, snapshot, report)}
    async with Participant(
        cluster="forum",
        member=order["id"],
        members=order["members"],
        state=Forum(),
        directory=order["directory"],
        settings=SETTINGS,
    ) as member:
        say(ready=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            command = json.loads(line)
            say(answer=command["number"], result=await commands[command["do"]](member))


if __name__ == "__main__":
    asyncio.run(main())
