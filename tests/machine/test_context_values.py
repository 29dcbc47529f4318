"""The ids and random numbers of a ``Context``."""

from uuid import UUID

import msgspec
import pytest

from clusterconsensus import Context, Machine, Settings, sync
from clusterconsensus.simulation import check_state
from clusterconsensus.state import SALT, with_version


class Raffle(Machine):
    tickets: list[UUID] = []  # noqa: RUF012

    def draw(self) -> tuple[UUID, UUID, float]:
        self.tickets += [self.context.uuid(), self.context.uuid()]
        return *self.tickets[-2:], self.context.random.random()


DRAW = ["draw", [], {}]


def context():
    return Context(7, 2, 1_800_000_000.25, 3)


def shuffled(rng):
    items = list(range(8))
    rng.shuffle(items)
    return items


USES = {
    "random": lambda rng: rng.random(),
    "getrandbits": lambda rng: rng.getrandbits(70),
    "randbytes": lambda rng: rng.randbytes(5).hex(),
    "randrange": lambda rng: [rng.randrange(10**20), rng.randrange(5, 500, 7), rng.randrange(1)],
    "randint": lambda rng: [rng.randint(1, 6) for _ in range(8)],
    "choice": lambda rng: "".join(rng.choice("abcdefgh") for _ in range(8)),
    "choices": lambda rng: "".join(rng.choices("abc", k=6) + rng.choices("abc", [1, 2, 5], k=6)),
    "sample": lambda rng: rng.sample(range(10), 4) + rng.sample(range(10**6), 2),
    "sample with counts": lambda rng: "".join(rng.sample("ab", 5, counts=[4, 6])),
    "shuffle": shuffled,
    "uniform": lambda rng: rng.uniform(1, 9),
    "triangular": lambda rng: rng.triangular(1, 9, 2),
    "gauss": lambda rng: round(rng.gauss(0, 1), 10),
    "normalvariate": lambda rng: round(rng.normalvariate(0, 1), 10),
    "lognormvariate": lambda rng: round(rng.lognormvariate(0, 1), 10),
    "expovariate": lambda rng: round(rng.expovariate(2), 10),
    "betavariate": lambda rng: round(rng.betavariate(2, 3), 10),
    "gammavariate": lambda rng: round(rng.gammavariate(0.5, 3), 10),
    "paretovariate": lambda rng: round(rng.paretovariate(2), 10),
    "vonmisesvariate": lambda rng: round(rng.vonmisesvariate(1, 2), 10),
    "weibullvariate": lambda rng: round(rng.weibullvariate(1, 2), 10),
}

# Logs replay with these values. If a new Python changes one, keep its old algorithm in a subclass.
RECORDED = {
    "random": 0.3615973310266014,
    "getrandbits": 280782583475347760267,
    "randbytes": "8ba4915c38",
    "randrange": [22528166443414037643, 460, 0],
    "randint": [3, 2, 2, 5, 3, 4, 3, 4],
    "choice": "fddehehh",
    "choices": "baaccbccaccc",
    "sample": [5, 3, 8, 4, 316493, 472859],
    "sample with counts": "babba",
    "shuffle": [0, 3, 7, 2, 4, 6, 1, 5],
    "uniform": 3.8927786482128113,
    "triangular": 3.0208236802624455,
    "gauss": -0.4733760169,
    "normalvariate": -0.3107847077,
    "lognormvariate": 0.7328716405,
    "expovariate": 0.2243930261,
    "betavariate": 0.411292766,
    "gammavariate": 0.5498330857,
    "paretovariate": 1.2515628196,
    "vonmisesvariate": 0.5594617756,
    "weibullvariate": 0.6699149589,
}


@pytest.mark.parametrize("name", USES)
def test_random_has_the_recorded_values(name):
    assert USES[name](context().random) == RECORDED[name]


def test_uuids_have_the_recorded_values_whatever_random_does():
    used = context()
    first = used.uuid()
    used.random.seed(1)
    assert [str(first), str(used.uuid())] == [
        "093a2c12-91b8-49a9-85b4-d30ca5ee0bfc",
        "2ecb6fcc-8a05-45eb-8a82-e9589968a675",
    ]
    assert first.version == 4


def test_random_continues_within_a_change():
    used = context()
    assert used.random.random() != used.random.random()
    assert used == context()


def test_values_differ_between_changes_and_clusters():
    contexts = [(1, 0, 0.0, 1), (2, 0, 0.0, 1), (1, 1, 0.0, 1), (1, 0, 1e-6, 1), (1, 0, 0.0, 2)]
    values = [value for each in contexts for value in Raffle().apply(DRAW, Context(*each))]
    assert len(set(values)) == 3 * len(contexts)


def test_unit_test_gets_equal_values_from_one_context():
    shared = context()
    assert Raffle().apply(DRAW, shared) == Raffle().apply(DRAW, shared)


def test_state_checks_accept_a_class_that_uses_the_context():
    findings = check_state(lambda: Raffle(), lambda rng: DRAW, changes=10)
    assert not findings.errors


class Links(Machine, atomic_since=None):  # no undo could save a context
    links: list[tuple[str, float, Context]] = []  # noqa: RUF012

    def add(self) -> None:
        self.links.append((str(self.context.uuid()), self.context.random.random(), self.context))


class CustomLinks:
    def __init__(self):
        self.links = []

    def apply(self, change, context):
        self.links.append((str(context.uuid()), context.random.random(), context))

    def snapshot(self):
        return b""

    def install(self, snapshot):
        pass


@pytest.mark.essential
@pytest.mark.parametrize("kind", [Links, CustomLinks])
def test_values_of_a_member_are_secret_and_survive_a_replay(tmp_path, kind):
    def member():
        options = {"members": {"a": "127.0.0.1:0"}, "directory": tmp_path}
        settings = Settings(snapshot_on_close=False, segment_bytes=65_536)
        return sync.Participant(
            cluster="shop", member="a", state=kind(), settings=settings, **options
        )

    def links(state):
        return [(id, number, msgspec.to_builtins(context)) for id, number, context in state.links]

    change = ["add", [], {}]
    with member() as first:
        first.submit(change)
        first.submit_all([change, change])
        written = first.read(links)
    assert len({id for id, _, _ in written}) == 3
    for id, number, fields in written:
        guess = Context(**fields)
        assert str(guess.uuid()) != id
        assert guess.random.random() != number
    with member() as second:
        assert second.read(links) == written


def test_salted_uuid_has_the_recorded_value_also_for_another_version():
    salted = context()
    recorded = "b90088de-cdd0-49a0-b373-dbafe210315c"
    vars(salted)[SALT] = bytes(range(16))
    assert str(with_version(salted, 2).uuid()) == str(salted.uuid()) == recorded
