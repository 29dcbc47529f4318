"""Recognizes the members of a set after their records have gained, lost or reordered fields.

A member has no index, so only its content can identify it. That content is compared in the places
that both versions of a class have.
"""

from collections.abc import Iterator, Mapping

Content = dict[str, str]
"""Each scalar in a member, by its place. Both are text."""


def content_of(plain: object) -> Content:
    """Return the content of a member, given its decoded plain data."""
    return dict(_scalars(plain, ""))


def _scalars(plain: object, place: str) -> Iterator[tuple[str, str]]:
    if isinstance(plain, dict | list) and plain:
        for step, part in plain.items() if isinstance(plain, dict) else enumerate(plain):
            yield from _scalars(part, f"{place}/{step}")
    else:
        yield place, repr(plain)


def pair_members[StepT: (str, bytes)](
    written: Mapping[StepT, Content], own: Mapping[StepT, Content]
) -> dict[StepT, StepT]:
    """Return, for the steps of the ``own`` members of a set, the steps that a writer gave them.

    ``written`` may describe only some members. The result does not depend on any order.
    """
    shared = set[str]().union(*written.values()) & set[str]().union(*own.values())

    def by_shared(members: Mapping[StepT, Content]) -> dict[frozenset[tuple[str, str]], StepT]:
        # A longer tuple may begin like the wanted one, so the smallest member is the last to enter.
        steps = sorted(members, key=lambda step: (len(members[step]), step), reverse=True)
        return {
            frozenset(each for each in members[step].items() if each[0] in shared): step
            for step in steps
        }

    wanted = by_shared(written)
    return {step: wanted[content] for content, step in by_shared(own).items() if content in wanted}
