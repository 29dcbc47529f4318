"""``Store``: creates a local store, a shared store or a client, as its arguments select."""

import functools
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, Required, Self, TypedDict, Unpack, overload

from clusterconsensus.errors import (
    SettingsError,
)
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.status import EventHandler
from clusterconsensus.settings import Settings
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.config.from_env import create
from clusterconsensus.store.lazy import LazyStore
from clusterconsensus.store.local import LocalStore
from clusterconsensus.store.local import StoreOnParticipant as StoreOnParticipant
from clusterconsensus.store.member.housekeeping import HistoryRetention
from clusterconsensus.transport.base import Transport
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util.store_in_tests import refuse_real_store
from clusterconsensus.util.variables import text_of

# These need an extra.
lazy from clusterconsensus.store.client import StoreClient
lazy from clusterconsensus.store.shared import SharedStore

_SHARED_ONLY = frozenset(("admin", "others", "probes", "listen", "plain_text"))


class _Options(TypedDict, total=False):
    """The arguments of ``Store`` whose types do not depend on ``shared``."""

    members: Required[Mapping[str, str]]
    directory: Required[str | PathLike[str]]
    cluster: str
    window: HistoryRetention | None
    quota_bytes: int | None
    tls: Tls | None
    settings: Settings | None
    event_handler: EventHandler | None
    environment: Environment | None
    directory_timeout: float


class Store(LocalStore):
    """One member of a replicated key-value store.

    The same program runs on every host::

        async with Store("a", members=MEMBERS, directory="/var/lib/shop") as store:
            await store.put("color", "red")

    In a new cluster, calls without a ``timeout`` wait until all members have started.

    Arguments:
        member: This member's id.
        members: The address of every member by its id, the same on every host.
        directory: Where this member keeps its files.
        cluster: The cluster's name.
        window: How much history is kept for reading and watching earlier revisions.
        quota_bytes: The size limit of the store. The master replicates its value, so use the same
            on all members. None keeps the cluster's quota, which is 2 GiB initially.
        tls: The certificates that authenticate and encrypt the connections between members.
        transport: How members connect, instead of TCP at this member's address.
        settings: Limits and timeouts.
        event_handler: Is notified of masterships and commits.
        environment: Replaces clocks, files and randomness, for simulators.
        directory_timeout: Seconds that ``start`` waits for a directory that is in use.
        shared: Lets several processes use this directory and share its member. ``"process"``,
            which is recommended, runs it in a process of its own, and ``True`` in one of those
            processes. The result is then a ``SharedStore``, which takes further arguments, such as
            ``admin``.

    Raises:
        SettingsError: an argument is invalid, or both ``tls`` and ``transport`` are given.
    """

    if TYPE_CHECKING:

        @overload
        def __new__(
            cls,
            member: str,
            *,
            transport: Transport | None = None,
            shared: Literal[False] = False,
            **options: Unpack[_Options],
        ) -> Self: ...

        @overload
        def __new__(  # type: ignore[misc]  # the result is not a Store
            cls,
            member: str,
            *,
            transport: Callable[[], Transport] | None = None,
            beside: Beside | None = None,
            shared: Literal[True, "process"],
            admin: str | None = None,
            others: Mapping[str, str] | None = None,
            probes: str | None = None,
            listen: str | None = None,
            plain_text: bool = False,
            **options: Unpack[_Options],
        ) -> SharedStore: ...

        @overload
        def __new__(  # type: ignore[misc]
            cls, member: str, *, shared: bool | Literal["process"], **options: Unpack[_Options]
        ) -> Self | SharedStore: ...

        def __new__(cls, *arguments: Any, **options: Any) -> Any: ...

    else:

        @functools.wraps(LocalStore.__init__, assigned=())  # for ``help``
        def __new__(cls, *arguments, shared=False, **options):
            if not shared and cls is Store and (given := options.keys() & _SHARED_ONLY):
                raise SettingsError(f"{min(given)} needs a shared store")
            if not shared or cls is not Store:
                return super().__new__(cls)
            return SharedStore(*arguments, shared=shared, **options)

    @overload
    @classmethod
    def from_env(
        cls, *, shared: Literal[True, "process"] = ..., lazy: Literal[False] = False
    ) -> SharedStore | StoreClient: ...

    @overload
    @classmethod
    def from_env(
        cls, *, shared: bool | Literal["process"], lazy: Literal[False] = False
    ) -> Self | StoreClient: ...

    @overload
    @classmethod
    def from_env(cls, *, shared: bool | Literal["process"] = ..., lazy: bool) -> BaseStore: ...

    @classmethod
    def from_env(
        cls, *, shared: bool | Literal["process"] = "process", lazy: bool = False
    ) -> BaseStore:
        """Create a store from the ``CLUSTERCONSENSUS_*`` variables of ``clusterconsensus serve``.

        With ``DIRECTORY``, the result is the member ``NAME`` of ``MEMBERS``, or a cluster of one if
        there is no member list. With ``ADDRESS`` instead, it is a ``StoreClient``.

        Arguments:
            shared: As for ``Store``. It does not affect a client.
            lazy: Read the variables and start at the first request, or at ``start``, so that an
                import needs no store. Creating recipes, mirrors and jobs is no request. A failed
                start raises in the call, and the next call tries again. The result has only the
                methods that members and clients have in common.

        Raises:
            SettingsError: a variable is invalid, mistyped, missing or cannot apply.
        """
        # The type is loose because calling the class returns a ``SharedStore`` if it is shared.
        make_member: Callable[..., Any] = cls

        def make() -> BaseStore:
            created: BaseStore = create(make_member, _client, shared)
            directory = text_of("directory")
            created.internals.check_use = functools.partial(refuse_real_store, directory)
            return created

        if not lazy:
            return make()
        return LazyStore(make, may_run_member=shared != "process")

    @classmethod
    def __subclasshook__(cls, other: type) -> bool:
        """Count the member that a shared store passes to ``beside`` as a ``Store``."""
        return (cls is Store and other is LocalStore) or NotImplemented


def _client(**arguments: Any) -> StoreClient:
    return StoreClient(**arguments)


Beside = Callable[[Store], AbstractAsyncContextManager[object]]
"""Creates a service that runs in whichever process has the member of a shared store."""
