"""Runs the calls on stdin concurrently with a default Django cache, for the check `adapters`."""

import json
import logging
import sys
import threading
from collections.abc import Callable

from a3_store import StoreError
from a3_store.django import SESSION_PREFIX, Cache

logging.disable(logging.WARNING)
cache = Cache("", {})
output = threading.Lock()

ADAPTERS: dict[str, dict[str, Callable[[str, str, float], object]]] = {
    "django": {
        "create": cache.set,
        "set": cache.set,
        "get": lambda key, *_: cache.get(key),
        "delete": lambda key, *_: cache.delete(key),
    },
    "django-session": {
        "create": lambda key, *rest: cache.add(SESSION_PREFIX + key, *rest),
        "set": lambda key, *rest: cache.set(SESSION_PREFIX + key, *rest),
        "get": lambda key, *_: cache.get(SESSION_PREFIX + key),
        "logout": lambda key, *_: cache.delete(SESSION_PREFIX + key),
    },
}


def reply(number: int, adapter: str, name: str, key: str, value: str, seconds: float) -> None:
    try:
        answer = {"number": number, "result": ADAPTERS[adapter][name](key, value, seconds)}
    except StoreError as error:
        answer = {"number": number, "error": str(error)}
    with output:
        print(json.dumps(answer), flush=True)


for line in sys.stdin:
    threading.Thread(target=reply, args=json.loads(line), daemon=True).start()
