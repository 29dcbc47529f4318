"""Members that time their leases on a manual clock."""

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context
from clusterconsensus.store import StoreState
from clusterconsensus.store.member.lease_expiry import LeaseExpiry
from clusterconsensus.store.model.atomic_operations import Add, PutExpiring
from clusterconsensus.store.model.layout import expiry_lease
from tests.store.states import reloaded


class Cluster:
    """Members with unrelated clock origins that apply every change at once."""

    def __init__(self, size, level=FEATURE_LEVEL):
        self.now, self.log, self.members, self.level = 0.0, [], {}, level
        for number in range(size):
            self.restart(number)

    def restart(self, number, from_snapshot=False):
        state = reloaded(self.members[number][0]) if from_snapshot else StoreState()
        expiry = LeaseExpiry(state, lambda: self.now + 1000 * number)
        state.on_lease, state.on_checkpoint = expiry.on_lease, expiry.on_checkpoint
        for entry in () if from_snapshot else self.log:
            state.apply(*entry)
        self.members[number] = state, expiry

    def apply(self, change):
        self.log.append((change, Context(len(self.log) + 1, 0, 0.0, 1, level=self.level)))
        return [state.apply(*self.log[-1]) for state, _ in self.members.values()][0]  # noqa: RUF015

    def run(self, master, until, step=0.01):
        """Let a master work, with one round of proposals per step."""
        while self.now < until:
            self.now += step
            for change in self.proposals(master):
                self.apply(change)

    def put(self, key, ttl):
        id = expiry_lease(key, len(self.log))
        self.apply(PutExpiring(key, b"", id, ttl))
        return id

    def add(self, key, ttl):
        return self.apply(Add(key, "1", expiry_lease(key, len(self.log)), ttl)).value

    def proposals(self, master):
        for number, (_, expiry) in self.members.items():
            expiry.set_master(number == master)
        expiry = self.members[master][1]
        return [*expiry.expired(), *expiry.checkpoints()]

    @property
    def state(self):
        return self.members[0][0]

    @property
    def leases(self):
        return self.state.leases
