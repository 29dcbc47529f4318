"""Lookup of transports by name, for configuration files and third-party plugins.

Packages, including this one, register transports as entry points in the group
``clusterconsensus.transports``. A transport is imported only when it is requested.
"""

lazy from importlib.metadata import EntryPoint, entry_points

from clusterconsensus.errors import TransportError
from clusterconsensus.settings import Settings
from clusterconsensus.transport.base import Transport

GROUP = "clusterconsensus.transports"


def transports() -> dict[str, str]:
    """Return the installed transports, sorted by name, with the package that provides each.

    A listed transport's dependencies may still be missing.
    """
    return {
        name: " and ".join(_package(point) for point in points)
        for name, points in sorted(_registered().items())
    }


def make_transport(
    name: str, address: str, *, settings: Settings | None = None, **options: object
) -> Transport:
    """Create a transport by name.

    Arguments:
        name: ``"tcp"``, or another name from ``transports``.
        address: ``"host:port"`` to listen on.
        settings: The participant's settings, which supply the limits.
        options: Further arguments for the transport's constructor.

    Raises:
        TransportError: the name is unknown or ambiguous, the import failed, or the address is
            invalid.
    """
    registered = _registered()
    points = registered.get(name, [])
    if not points:
        known = ", ".join(sorted(registered)) or "none: is clusterconsensus installed?"
        raise TransportError(f"there is no transport {name!r}; installed: {known}")
    if len(points) > 1:
        raise TransportError(f"{transports()[name]} both provide a transport {name!r}: remove one")
    try:
        factory = points[0].load()
    except (ImportError, AttributeError) as error:
        raise TransportError(
            f"the transport {name!r} of {_package(points[0])} cannot be loaded: {error}"
        ) from error
    transport: Transport = factory(address, settings=settings, **options)
    return transport


def _registered() -> dict[str, list[EntryPoint]]:
    """Return the entry points by name, ignoring duplicates with the same target."""
    found: dict[str, dict[str, EntryPoint]] = {}
    for point in entry_points(group=GROUP):
        found.setdefault(point.name, {}).setdefault(point.value, point)
    return {name: list(points.values()) for name, points in found.items()}


def _package(point: EntryPoint) -> str:
    return point.dist.name if point.dist is not None else point.module
