"""A class that declares no rule, for the formats and rules that begin with 0.18.0.

The archives hold logs of this class, so a change must be conditional on a later minor.
"""

# ruff: noqa: RUF012

from collections import Counter, OrderedDict, deque
from contextlib import suppress
from dataclasses import dataclass, field

from clusterconsensus import Index, Machine, Table

CHAIN = 700
"""Earlier formats could not load so many nested records."""


@dataclass(eq=False)
class Post:
    title: str
    parent: Post | None = None
    replies: list[Post] = field(default_factory=list)


def forum_class(*, is_converted=True):
    """Return the class. Its second version has turned a dict into a table."""
    declared = {"version": 2, "converted": {"karma": 2}} if is_converted else {}

    class Forum(Machine, **declared):
        posts: Table[int, Post] = {}
        titles: Table[int, str] = {}
        by_title = Index(titles, lambda title: title, unique=True)
        karma: (Table if is_converted else dict)[str, int] = {}
        words: Table[str, int] = Counter()
        recent: deque[str] = deque(maxlen=3)
        pinned: OrderedDict[str, frozendict[str, int]] = OrderedDict()
        motto: str = ""
        visits: int = 0

        def write(self, title: str, author: str) -> int:
            number = len(self.posts)
            parent = self.posts.get(number - 1)
            post = self.posts[number] = Post(title, parent)
            self.titles[number] = title
            if parent is not None:
                parent.replies.append(post)
            self.karma[author] = self.karma.get(author, 0) + 1
            self.words[title[0]] += 1
            self.recent.append(title)
            if not author:
                raise ValueError("a post needs an author")
            return number

        def write_all(self, posts: list[tuple[str, str]]) -> None:
            for title, author in posts:
                with suppress(ValueError):
                    self.write(title, author)

        def pin(self, title: str) -> None:
            self.pinned[title] = frozendict(number=next(iter(self.by_title(title))))
            self.pinned.move_to_end(title, last=False)

        def contradict_annotations(self) -> None:
            self.motto, self.visits = None, 2**70

    return Forum


def forum_content(forum):
    posts = list(forum.posts.values())
    numbers = {id(post): number for number, post in enumerate(posts)}
    return {
        "count": len(posts),
        "is_linked": all(
            numbers.get(id(post.parent), -1) == number - 1
            and post.replies == posts[number + 1 : number + 2]
            for number, post in enumerate(posts)
        ),
        "last_titles": [posts[number].title for number in forum.by_title(reverse=True, limit=3)],
        "karma": dict(forum.karma),
        "others": repr([forum.words, forum.recent, forum.pinned, forum.motto, forum.visits]),
    }
