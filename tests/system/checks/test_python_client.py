"""Runs the tests in clients/python against the installed package. The `client-examples` check runs test_store.py."""

import os
import pathlib
import shutil

import pytest
from cluster import ROOT, program, run, say
from packages import python_app

PACKAGES = ("aiohttp", "django", "pytest", "pytest-timeout", "urllib3")


def run_tests(folder: pathlib.Path, *chosen: str, packages: tuple[str, ...] = ()) -> None:
    pins = pathlib.Path(ROOT, "tests", "system", "requirements.txt").read_text().splitlines()
    python = python_app(folder, "freezegun==1.5.5", *packages, *(pin for pin in pins if pin.split("==")[0] in PACKAGES))
    tests = shutil.copytree(pathlib.Path(ROOT, "clients", "python", "tests"), folder / "tests")
    say(run(python, "-m", "pytest", "-vs", "--tb=short", "--timeout=180", *chosen, cwd=tests, env={**os.environ, "A3_BINARY": program()}))


@pytest.mark.gate
def test_calls(tmp_path: pathlib.Path) -> None:
    """Tests the blocking and async client APIs, closing, forking, and the Django cache backend."""
    run_tests(tmp_path, "test_calls.py", "test_lifetimes.py", "test_django.py", "test_applications.py",
              "test_listings.py", "test_listing_levels.py", "test_enums.py", "test_outcomes.py", "test_last_attempt.py",
              "test_late_answers.py", "test_watch_cursors.py", "test_large_reads.py", "test_proxies.py",
              "test_leftovers.py", "test_retried_writes.py", "-k", "not new_project and not topology_change")


def test_held_writes(tmp_path: pathlib.Path) -> None:
    """Writes issued after a lost response, frozen clocks, slow uploads and distant nodes."""
    run_tests(tmp_path, "test_held_writes.py", "test_busy_key.py", "test_distance.py")


def test_lock_line(tmp_path: pathlib.Path) -> None:
    """Workers that retake a lock are served in turn, and a waiter may be interrupted or outwait its TTL."""
    run_tests(tmp_path, "test_lock_line.py")


def test_django_fallback(tmp_path: pathlib.Path) -> None:
    """Django's cache falls back to `quorum` when a linearizable write is slow or fails."""
    run_tests(tmp_path, "test_django_fallback.py")


def test_django_races(tmp_path: pathlib.Path) -> None:
    """No save undoes a logout and no token is redeemed twice, with two or three copies and with a node down."""
    run_tests(tmp_path, "test_django_races.py")


def test_slow_links(tmp_path: pathlib.Path) -> None:
    """Listings shrink their pages after a slow attempt."""
    run_tests(tmp_path, "test_slow_links.py")


def test_cleanup(tmp_path: pathlib.Path) -> None:
    """The blocking client closes its sockets and releases its locks, even under gevent."""
    run_tests(tmp_path, "test_cleanup.py", packages=("gevent==26.9.0",))


def test_buffers(tmp_path: pathlib.Path) -> None:
    """NumPy's arrays and numbers as values."""
    run_tests(tmp_path, "test_buffers.py", packages=("numpy==2.4.6",))


def test_faults(tmp_path: pathlib.Path) -> None:
    """Tests both clients' calls, locks and mirrors under every `a3 dev` fault, and logs in to a new Django project."""
    run_tests(tmp_path, "test_faults.py", "test_django.py", "test_applications.py")
