"""Who is called what and reached where: checked at every way in, before anybody is asked."""

from __future__ import annotations

import re
from collections.abc import Mapping

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import SettingsError, TransportError
from clusterconsensus.transport import base
from clusterconsensus.transport.base import Transport

MAX_MEMBERS = 100
"""Members that a list may name."""

NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
"""What clusters, members and clients may be called."""


def check_name(what: str, name: object) -> None:
    """Refuse what clusters and members are not called.

    Raises:
        SettingsError: naming it.
    """
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise SettingsError(f"{what} {name!r:.80} is not 1 to 64 letters, digits, '.', '_' or '-'")


def check_address(address: object, transport: Transport | None, *, own: bool = False) -> None:
    """Refuse what is no address at which others reach a member.

    Raises:
        SettingsError: naming it, and what is wrong with it.
    """
    try:
        base.check_address(transport, address, own=own)
    except TransportError as error:
        raise SettingsError(str(error)) from None


def check_member(member: Member, transport: Transport | None, *, own: bool = False) -> None:
    """Refuse a member that nobody could name or reach; raises ``SettingsError``."""
    if not isinstance(member, Member):
        raise SettingsError(f"a member is a Member('a', '10.0.0.1:7001'), not {member!r:.80}")
    check_name("member id", member.id)
    check_address(member.address, transport, own=own)


def listed(member: Member | str, members: object) -> tuple[Member, tuple[Member, ...]]:
    """This member, and the list of all that form the cluster, sorted by id (I6).

    Arguments:
        member: This member, or its id on the list.
        members: The address of each member, by id; None without a list.

    Raises:
        SettingsError: the two do not fit together, or one address is given to two members.
    """
    if members is None:
        if isinstance(member, str):
            raise SettingsError(
                f"a member is a Member('a', '10.0.0.1:7001'), or an id on the list `members`; "
                f"{member!r:.80} is on none"
            )
        return member, ()
    if not isinstance(members, Mapping) or not 0 < len(members) <= MAX_MEMBERS:
        raise SettingsError(
            f"members is a dict of 1 to {MAX_MEMBERS} addresses by id, such as "
            f"{{'a': '10.0.0.1:7001'}}, not {members!r:.200}"
        )
    for name in members:
        check_name("member id", name)
    found = tuple(Member(name, members[name]) for name in sorted(members))
    own_id = member.id if isinstance(member, Member) else member
    if own_id not in members:
        raise SettingsError(
            f"member {own_id!r:.80} is not on the list of members: {', '.join(sorted(members))}"
        )
    taken: dict[str, str] = {}
    for each in found:
        other = taken.setdefault(each.address, each.id)
        if other != each.id:
            raise SettingsError(
                f"members {other!r} and {each.id!r} have one address: {each.address}"
            )
    own = Member(own_id, members[own_id])
    if isinstance(member, Member) and member != own:
        raise SettingsError(f"member {member} has the address {own.address} on the list of members")
    return own, found
