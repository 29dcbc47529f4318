"""The format of a cell: a *tree* in MessagePack. **Stored data has it, so it must never change.**

A tree is a value that MessagePack restores exactly, such as a number or a text, or else a list that
begins with a *tag*. The tag names the type, and the other items are trees or lists of trees.

A tree can *link* two kinds of other cells. A shared *object* has a number, and its cell can be
written. A *constant* is a large immutable value, and is named by a hash of its cell. A cell with
links lists them at its beginning, so that a member can follow them without decoding the tree.
"""

from collections.abc import Collection, Sequence
from typing import Any

import msgspec

type Tree = Any

HOLDER = 0
"""``[HOLDER, objects, constants, tree]`` is a cell with links."""
OBJECT = 1
"""``[OBJECT, number]`` links a shared object."""
CONSTANT = 2
"""``[CONSTANT, name]`` links a constant."""
ROWS = 3
"""``[ROWS, empty dict]`` is an attribute whose items are the cells of a section."""
MISSING = 4
"""``[MISSING]`` stands for a field without a value."""
FIRST_TYPE_TAG = 5
FIRST_CLASS_TAG = 64
"""The tags below this one are those of built-in types. The catalog assigns the others."""

HAS_LINKS = bytes([0x94, HOLDER])
"""The first bytes of a cell with links."""
HAS_ROWS = bytes([0x92, ROWS])

_LARGE_INTEGER = 1
_TEXT_WITH_SURROGATES = 2


def _escaped(tree: Tree) -> Tree:
    """Replace the integers and texts that MessagePack cannot hold."""
    match tree:
        case int() if not -(2**63) <= tree < 2**64:
            return msgspec.msgpack.Ext(_LARGE_INTEGER, hex(tree).encode())
        case str() if not tree.isprintable():
            return msgspec.msgpack.Ext(_TEXT_WITH_SURROGATES, tree.encode(errors="surrogatepass"))
        case list() | tuple():
            return list(map(_escaped, tree))
        case dict():
            return {name: _escaped(part) for name, part in tree.items()}
    return tree


def _unescaped(code: int, data: memoryview) -> int | str:
    text = str(data, "utf-8", "surrogatepass")
    return int(text, 16) if code == _LARGE_INTEGER else text


_encode = msgspec.msgpack.Encoder().encode
_decode_holder = msgspec.msgpack.Decoder(tuple[int, list[int], list[bytes], msgspec.Raw]).decode

unpack = msgspec.msgpack.Decoder(ext_hook=_unescaped).decode


def pack(tree: Tree) -> bytes:
    """Return the bytes of a tree."""
    try:
        return _encode(tree)
    except OverflowError, UnicodeEncodeError:
        return _encode(_escaped(tree))


def pack_cell(tree: Tree, objects: Collection[int], constants: Collection[bytes]) -> bytes:
    """Return the cell of a tree that has some links."""
    if objects or constants:
        tree = [HOLDER, sorted(set(objects)), sorted(set(constants)), tree]
    return pack(tree)


def links_of(cell: bytes | None) -> tuple[Sequence[int], Sequence[bytes]]:
    """Return the objects and the constants that a cell links directly."""
    if cell is None or not cell.startswith(HAS_LINKS):
        return (), ()
    _, objects, constants, _ = _decode_holder(cell)
    return objects, constants
