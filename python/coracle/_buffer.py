"""The type of bytes-like arguments and replies."""

from typing import TYPE_CHECKING

# `collections.abc.Buffer` needs Python 3.12. Type checkers know `typing_extensions` even if it is not installed.
if TYPE_CHECKING:
    from typing_extensions import Buffer
else:
    Buffer = bytes | bytearray | memoryview

__all__ = ["Buffer"]
