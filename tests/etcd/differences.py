"""Random operations for the store and for etcd, and the response fields that must be equal."""

import json
from base64 import b64encode

KEYS = [b"a", b"a/1", b"a/2", b"b", b"b\0", b"c"]
TARGETS = ("VERSION", "CREATE", "MOD", "VALUE", "LEASE")
RESULTS = ("EQUAL", "GREATER", "LESS", "NOT_EQUAL")
UNLIKE = {"cluster_id", "member_id", "raft_term"}


def text(data):
    return b64encode(data).decode()


class Drawing:
    """A generator of random calls, with revisions and leases that may exist."""

    def __init__(self, rng):
        self.chance = rng
        self.revision = 1
        self.leases = []

    def _range(self):
        rng = self.chance
        key = rng.choice(KEYS)
        end = rng.choice([b"", b"", b"\0", key + b"\xff", rng.choice(KEYS)])
        return {"key": text(key), **({"range_end": text(end)} if end else {})}

    def _lease(self):
        return str(self.chance.choice([*self.leases, 999]))

    def get(self):
        rng = self.chance
        asked = self._range()
        if rng.random() < 0.3:
            asked["limit"] = str(rng.randrange(4))
        if rng.random() < 0.4:
            asked["sort_order"] = rng.choice(["NONE", "ASCEND", "DESCEND"])
            asked["sort_target"] = rng.choice(["KEY", "VERSION", "CREATE", "MOD", "VALUE"])
        if rng.random() < 0.3:
            asked["revision"] = str(max(0, self.revision + 1 - rng.randrange(8)))
        for flag in ("keys_only", "count_only", "serializable"):
            if rng.random() < 0.1:
                asked[flag] = True
        for bound in ("min_mod", "max_mod", "min_create", "max_create"):
            if rng.random() < 0.07:
                asked[f"{bound}_revision"] = str(max(0, self.revision - rng.randrange(6)))
        return asked

    def put(self):
        rng = self.chance
        asked = {"key": text(rng.choice(KEYS)), "value": text(b"%d" % rng.randrange(9))}
        if rng.random() < 0.2:
            asked["lease"] = self._lease()
        if rng.random() < 0.15:
            asked[rng.choice(["ignore_value", "ignore_lease"])] = True
            if rng.random() < 0.7:
                asked.pop("value")
        if rng.random() < 0.3:
            asked["prev_kv"] = True
        return asked

    def delete(self):
        return {**self._range(), **({"prev_kv": True} if self.chance.random() < 0.4 else {})}

    def compare(self):
        rng = self.chance
        target = rng.choice(TARGETS)
        asked = {"key": text(rng.choice(KEYS)), "target": target}
        asked["result"] = rng.choice(RESULTS)
        number = str(max(0, self.revision - rng.randrange(6)))
        value = {
            "VERSION": ("version", str(rng.randrange(4))),
            "CREATE": ("create_revision", rng.choice(["0", number])),
            "MOD": ("mod_revision", number),
            "VALUE": ("value", text(b"%d" % rng.randrange(9))),
            "LEASE": ("lease", rng.choice(["0", self._lease()])),
        }[target]
        asked[value[0]] = value[1]
        if rng.random() < 0.2:
            asked["range_end"] = text(rng.choice(KEYS))
        return asked

    def transaction(self, depth=1):
        rng = self.chance

        def operation():
            draw = rng.random()
            if draw < 0.1 and depth < 3:
                return {"request_txn": self.transaction(depth + 1)}
            if draw < 0.5:
                return {"request_put": self.put()}
            if draw < 0.65:
                return {"request_delete_range": self.delete()}
            return {"request_range": self.get()}

        return {
            "compare": [self.compare() for _ in range(rng.randrange(3))],
            "success": [operation() for _ in range(rng.randrange(4))],
            "failure": [operation() for _ in range(rng.randrange(3))],
        }

    def call(self):
        """Return a random path and request body."""
        rng = self.chance
        draw = rng.random()
        if draw < 0.2:
            return "/kv/range", self.get()
        if draw < 0.45:
            return "/kv/put", self.put()
        if draw < 0.55:
            return "/kv/deleterange", self.delete()
        if draw < 0.85:
            while is_deadly(asked := self.transaction()):
                pass
            return "/kv/txn", asked
        if draw < 0.88:
            return "/kv/compaction", {"revision": str(self.revision + 1 - rng.randrange(8))}
        if draw < 0.92:
            lease = rng.randrange(1, 10**9)
            self.leases = [*self.leases[-3:], lease]
            return "/lease/grant", {"TTL": "1000", "ID": str(rng.choice(self.leases))}
        if draw < 0.95:
            return "/lease/revoke", {"ID": self._lease()}
        return "/lease/timetolive", {"ID": self._lease(), "keys": True}


def is_deadly(transaction):
    """Return whether the call crashes etcd 3.4: an open-ended delete, followed by a put that reuses
    a key's previous data."""
    return '"range_end": "AA=="' in (reported := json.dumps(transaction)) and '"ignore_' in reported


def plain(answer):
    """Return a response without the fields that differ between clusters."""
    if isinstance(answer, dict):
        if "grantedTTL" in answer and "keys" in answer:
            answer = {**answer, "keys": sorted(answer["keys"])}  # etcd returns them in any order
        unlike = {*UNLIKE, "TTL"} if "grantedTTL" in answer else UNLIKE  # seconds that are left
        return {name: plain(held) for name, held in answer.items() if name not in unlike}
    return [plain(each) for each in answer] if isinstance(answer, list) else answer


def comparable(reply):
    """Return a status and a response without what differs between versions of etcd's gateway."""
    status, response = reply
    if "code" in response:
        return 400 if status == 412 else status, response["code"], response["message"]
    return status, plain(response)
