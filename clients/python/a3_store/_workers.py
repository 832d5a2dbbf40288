"""Passes the redirects of a test on to its `multiprocessing` workers.

A forked worker inherits them. Other workers start with an empty memory, and those of a fork server
get the environment that the server started with, perhaps during an earlier test.
"""

import multiprocessing
import os
import sys
from collections.abc import Callable, Mapping

from . import _redirects
from ._redirects import TEST_CLUSTER, VARIABLES, Redirect

_INHERITED_VARIABLES = (*VARIABLES, TEST_CLUSTER)


def redirect_new_workers() -> None:
    """Makes each new worker use the cluster that its parent uses when the worker starts."""
    # multiprocessing has no public hook that runs in every worker. It copies this dictionary into
    # each new Process, which it pickles when the process starts.
    config = vars(multiprocessing.current_process())["_config"]
    config["a3_store"] = _Inheritance()


def stop_reused_workers() -> None:
    """Makes joblib start new workers, because those that it keeps cannot be redirected.

    Outside pytest, they would even write to the cluster that was in use when they started.
    """
    loky = sys.modules.get("joblib.externals.loky.reusable_executor")
    executor = getattr(loky, "_executor", None)
    if executor is None or not executor._processes:
        return

    # A `with Parallel()` block may still need the executor, so it must not be shut down. It starts
    # its missing workers when it gets the next task.
    worker_count = executor._max_workers
    executor._resize(0)
    executor._max_workers = worker_count


class _Inheritance:
    """Pickling takes a snapshot in the parent, and unpickling applies it in the worker."""

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        if not _redirects.has_been_active:
            return tuple, ()  # The workers of other tests need not even import this package.

        variables = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
        return _inherit, (_redirects.active, _redirects.outer_clusters, variables)


def _inherit(
    redirects: tuple[Redirect, ...], outer_clusters: str | None, variables: Mapping[str, str]
) -> _Inheritance:
    for name in _INHERITED_VARIABLES:
        os.environ.pop(name, None)
    os.environ.update(variables)
    _redirects.outer_clusters = outer_clusters
    _redirects.publish(redirects)

    # The result stays in the worker's Process, and so reaches the worker's own workers.
    return _Inheritance()
