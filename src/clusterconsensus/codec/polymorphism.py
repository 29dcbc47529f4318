"""Finds the annotations that ask for the fields of a subclass, in either of pydantic's two ways.

``SerializeAsAny`` marks one place. ``polymorphic_serialization`` is an option of the base class.
"""

from typing import Annotated, Any, get_origin

from clusterconsensus.codec.annotations import alternatives
from clusterconsensus.codec.records import is_model

_INHERITED = sentinel("_INHERITED")
"""Stands for ``SerializeAsAny`` in the annotations that ``as_any`` builds."""


def is_as_any_mark(mark: object) -> bool:
    """Return whether an item of ``Annotated`` is ``SerializeAsAny``."""
    is_pydantic = type(mark).__module__.startswith("pydantic.")  # the package is optional
    return mark is _INHERITED or (is_pydantic and type(mark).__name__ == "SerializeAsAny")


def as_any(annotation: Any) -> Any:
    """Return an annotation that is marked like ``SerializeAsAny[annotation]``."""
    return Annotated[annotation, _INHERITED]


def as_any_alternatives(annotation: Any) -> list[Any]:
    """Return those of the ``alternatives`` of an annotation that ``SerializeAsAny`` marks."""
    found = []
    for each in alternatives(annotation, keep_annotated=True):
        if get_origin(each) is Annotated:
            is_marked = any(map(is_as_any_mark, each.__metadata__))
            found += alternatives(each) if is_marked else as_any_alternatives(each.__origin__)
    return found


def is_polymorphic(cls: Any) -> bool:
    """Return whether a model or a pydantic dataclass has ``polymorphic_serialization``."""
    if not hasattr(cls, "__pydantic_serializer__"):
        return False
    options = cls.model_config if is_model(cls) else getattr(cls, "__pydantic_config__", {})
    return bool(options.get("polymorphic_serialization"))
