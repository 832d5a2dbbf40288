"""The adapters for Django, Keyv and express-session, beside the closest call of the package that they are built on."""

from functools import partial

from .. import workloads
from ..feature import VALUES, Feature, Inputs
from ..interfaces import DJANGO, JS, KEYV, PYTHON, SESSIONS
from ..trial import Interface, Workload

KEYS = Inputs((5, 500), "{:,} keys")
PACKAGES = {DJANGO: PYTHON, KEYV: JS, SESSIONS: JS}
SINGLE_KEY_WORKLOADS = (workloads.put, workloads.get, workloads.delete)


def beside_package(name: str, workload: Workload, floor: Workload, *adapters: Interface) -> list[Feature]:
    inputs = VALUES if floor in SINGLE_KEY_WORKLOADS else KEYS
    floor_name = f"the package's `{floor.__name__}`"
    return [
        Feature(f"{adapter.name}-{name}", inputs, adapter.running(workload), floor_name, PACKAGES[adapter].running(floor))
        for adapter in adapters
    ]


# For a request that leaves its session unchanged, a touch that writes nothing would give the ratio 1.
SESSION_TOUCH = Feature(
    "session-touch",
    VALUES,
    SESSIONS.running(partial(workloads.get, operation="get_and_touch")),
    "the request without its `touch`",
    SESSIONS.running(workloads.get),
)

FEATURES = [
    *beside_package("set", workloads.put, workloads.put, DJANGO, KEYV, SESSIONS),
    *beside_package("get", workloads.get, workloads.get, DJANGO, KEYV, SESSIONS),
    *beside_package("delete", workloads.delete, workloads.delete, DJANGO, KEYV, SESSIONS),
    *beside_package("set-many", workloads.put_many, workloads.put_many, DJANGO, KEYV),
    *beside_package("get-many", workloads.get_many, workloads.get_many, DJANGO, KEYV),
    *beside_package("has-many", workloads.has_many, workloads.get_many, KEYV),
    *beside_package("delete-many", workloads.delete_many, workloads.delete_prefix, DJANGO, KEYV),
    *beside_package("clear", workloads.clear, workloads.delete_prefix, DJANGO, KEYV, SESSIONS),
    SESSION_TOUCH,
]
