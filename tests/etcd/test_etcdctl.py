"""``etcdctl`` prints the same output for Debian's etcd and for the store."""

import asyncio
import re

import pytest

from tests.etcd.helpers import etcdctl, ours, theirs

pytestmark = pytest.mark.needs("etcd", "etcdctl")

COMMANDS = """
put a 1
put a 2 --prev-kv
put b/1 x
put b/2 y
get a
get b/ --prefix
get b/ --prefix --keys-only --sort-by=MODIFY --order=DESCEND
get --from-key a --limit 2
get a --rev 3
get a --rev 999
get a -w fields
get nothing
get a --consistency=s
del b/1 --prev-kv
del b/ --prefix
put a --ignore-value
put c --ignore-value
put a 3 --lease=abc
lease timetolive abc
lease revoke abc
txn <<< value("a") = "3"\\n\\nput a 4\\n\\nget a\\n
txn <<< mod("a") > "3"\\n\\nget a\\nput d 1\\n\\nget b\\n
txn <<< \\n\\nput a 5\\nput a 6\\n\\n\\n
compaction 3
compaction 3
get a --rev 2
endpoint health
alarm list
defrag
lock L -- echo held
elect E leader
""".strip().splitlines()


def normal(said):
    """What a command printed, without what differs between any two clusters."""
    said = re.sub(r'^{"level".*\n', "", said, flags=re.MULTILINE)
    said = re.sub(r"\x1b\[[0-9;]*m|\d+(\.\d+)?(ms|µs|s)\b|127\.0\.0\.1:\d+", "~", said)
    said = re.sub(r'"(ClusterID|MemberID|RaftTerm)" : \d+', "~", said)
    return re.sub(r"\b[0-9a-f]{13,16}\b", "~", said)


async def say(side, command):
    line, _, given = command.partition(" <<< ")
    arguments = line.replace("-- ", "").split() if line.startswith("lock") else line.split()
    async with etcdctl(side.address, *arguments) as process:
        try:
            async with asyncio.timeout(1 if line.startswith("elect") else 20):
                said, _ = await process.communicate(given.replace("\\n", "\n").encode())
        except TimeoutError:  # it leads until it is ended
            process.terminate()
            await process.wait()
            return "leads"
    return f"{process.returncode}\n{normal(said.decode())}"


@pytest.mark.slow
def test_etcdctl_prints_the_same_output_as_with_etcd(tmp_path):
    async def main():
        async with ours(tmp_path) as here, theirs(tmp_path) as there:
            await here("/kv/put", key="AA==")
            for command in COMMANDS:
                found, wanted = await asyncio.gather(say(here, command), say(there, command))
                assert found == wanted, command

    asyncio.run(main())
