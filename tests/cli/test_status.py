"""Escaping of terminal output in the status commands."""

import asyncio

from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.cli.commands import member


def test_output_escapes_markup_and_control_characters(monkeypatch, capsys):
    """An IPv6 address must not be parsed as markup, and no address may control the terminal."""
    red = "\x1b[31mRED\x07\nFORGED"

    async def look(*_, **__):
        found = ClusterView()
        status = {"members": [], "role": "follower"}
        for name, address in (("a", "[fd00::7]:7001"), ("b", red)):
            seat = {"id": name, "address": address, "standing": "voter"}
            status["members"].append(seat | {"promoting": False, "priority": 1})
        found.take(
            "state",
            {"cluster": red, "member": "a", "status": status, "findings": [], "row": None},
        )
        return found

    monkeypatch.setattr(member, "fetch_view", look)
    asyncio.run(member.members(None, as_json=False))
    shown = capsys.readouterr().out
    assert "[fd00::7]:7001" in shown
    assert "\\x1b[31mRED\\x07\\nFORGED" in shown
    assert "\x1b[31mRED" not in shown
