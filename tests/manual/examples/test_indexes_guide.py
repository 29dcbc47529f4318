"""The examples of the guide to indexes."""

import pytest

from clusterconsensus.testing import with_context
from tests.support.documents import example


@pytest.fixture
def names():
    names = {"__name__": __name__}
    exec(example("indexes/class"), names)
    exec(example("indexes/tags"), names)
    exec(example("indexes/migration"), names)
    return names


def with_lots(names, kind, count):
    house = names[kind]()
    house.lots.update({n: names["Lot"](f"c{n}", "Sue", count - n) for n in range(count)})
    return house


def test_house_finds_pages_and_closes_its_lots(names):
    house = with_lots(names, "House", 60)
    assert house.find("c7") is house.lots[7]
    first, cursor = house.offers("Sue")
    rest, end = house.offers("Sue", cursor)
    assert ([lot.ends for lot in first + rest], len(rest), end) == ([*range(1, 61)], 10, None)
    with_context(house.close, time=2)()
    assert house.due(3) == [57]


def test_blog_finds_a_post_by_each_tag(names):
    blog = names["Blog"]()
    for post, tag in ((2, "new"), (2, "red"), (1, "red")):
        blog.tag(post, tag)
    assert (blog.posts("red"), blog.posts("new")) == ([1, 2], [2])


def test_migration_visits_all_rows_in_parts(names):
    house = with_lots(names, "Auctions", 250)
    counts = []
    for _ in range(3):
        with_context(house.migrate)()
        counts.append(len(house.by_seller("sue")))
    assert (counts, house.unmigrated(0)) == ([100, 200, 250], [])
