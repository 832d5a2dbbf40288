"""Generates keys and values."""

import random
import uuid

SMALL_VALUE_BYTES = 100


def new_prefix() -> str:
    return f"{uuid.uuid4().hex[:8]}/"


def text(size: int = SMALL_VALUE_BYTES) -> bytes:
    return random.randbytes(size // 2).hex().encode()


def key(prefix: str, number: int) -> str:
    return f"{prefix}{number:07}"


def entries(prefix: str, count: int) -> dict[str, bytes]:
    """Returns keys in order, with small text values."""
    return {key(prefix, number): text() for number in range(count)}


def binary_entries(prefix: str, count: int, size: int) -> dict[str, bytes]:
    return {name: random.randbytes(size) for name in entries(prefix, count)}
