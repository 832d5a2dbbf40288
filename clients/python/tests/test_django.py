"""The cache backend, alone and in a new project."""

import asyncio
import os
import pathlib
import subprocess
import sys

import pytest
from test_lifetimes import run

from a3_store.django import Cache
from a3_store.testing import Cluster

SETTINGS = """
CACHES = {"default": {"BACKEND": "a3_store.django.Cache"}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
ALLOWED_HOSTS = ["testserver"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""
VISITS = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

call_command("migrate")
User.objects.create_superuser("ada", password="secret")
for _ in range(10):
    browser = Client()
    browser.post("/admin/login/", {"username": "ada", "password": "secret"})
    assert browser.get("/admin/").status_code == 200
    session = browser.cookies["sessionid"].value
    browser.post("/admin/logout/")
    browser.cookies["sessionid"] = session
    assert browser.get("/admin/").status_code == 302
"""
PROJECT = """
import time
import django
from django.conf import settings

settings.configure(
    SECRET_KEY="secret",
    INSTALLED_APPS=["django.contrib.sessions"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHES={"default": {"BACKEND": "a3_store.django.Cache", "OPTIONS": {"prefix": key, "timeout": 30}}},
    SESSION_ENGINE="django.contrib.sessions.backends.cached_db",
    SESSION_COOKIE_AGE=600,
)
django.setup()

from django.contrib.sessions.backends.cached_db import SessionStore
from django.core.cache import cache
from django.core.management import call_command

call_command("migrate")
session = SessionStore()
session["user"] = "ada"
session.save()
cache_key = session.cache_key
"""
LOGIN = """
session.cycle_key()

(marker,) = (entry for entry in a3_store.connect(timeout=30).list(key) if entry.key.endswith("/ended"))
assert 600 < marker.expires_at - time.time() < 1300, marker
"""
EVICTION_AND_LOGOUT = """
assert cache.delete(cache_key)
assert SessionStore(session.session_key)["user"] == "ada"
assert cache.get(cache_key) == {"user": "ada"}

session.flush()
cache.set(cache_key, {"user": "ada"})
assert cache.get(cache_key) is None
"""


@pytest.fixture
def cache(healthy: Cluster, key: str) -> Cache:
    return Cache(healthy.addresses, {"OPTIONS": {"prefix": key, "timeout": 30}})


@pytest.mark.filterwarnings("ignore:Cache key")
def test_values_keep_their_types(cache: Cache) -> None:
    values = {"none": None, "true": True, "text": "1", "large": -2**70, "long" * 300: {1.5}}
    assert cache.set_many(values) == []
    assert repr(cache.get_many([*values, "missing"])) == repr(values)
    assert cache.get("none", 1) is None and cache.get("missing", 1) == 1
    assert cache.incr_version("text") == 2 and cache.get("text", version=2) == "1" and "text" not in cache
    cache.clear()
    assert not cache.get_many(values)


def test_writes_report_whether_the_key_had_a_value(cache: Cache) -> None:
    assert [cache.touch("a"), cache.add("a", 1), cache.add("a", 2), cache.touch("a", None)] == [False, True, False, True]
    assert [cache.get_or_set(name, lambda: 3) for name in "ab"] == [1, 3]
    cache.set("b", 4, timeout=0)
    assert [cache.delete(name) for name in "aab"] == [True, False, False]


def test_incr_loses_nothing(cache: Cache) -> None:
    async def count() -> None:
        await asyncio.gather(*(cache.aincr("n") for _ in range(10)))

    pytest.raises(ValueError, cache.incr, "n")
    cache.set("n", 1)
    asyncio.run(count())
    assert cache.decr("n") == 10


@pytest.mark.parametrize("steps", [LOGIN, EVICTION_AND_LOGOUT], ids=["login", "eviction"])
def test_marker_follows_the_settings_and_the_database(healthy: Cluster, key: str, steps: str) -> None:
    done = run(healthy, key, PROJECT + steps)

    assert done.returncode == 0, done.stderr


def test_new_project_logs_in_and_out_with_a_dead_node(tmp_path: pathlib.Path) -> None:
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", "."], cwd=tmp_path, check=True)
    with open(tmp_path / "shop" / "settings.py", "a") as settings:
        settings.write(SETTINGS)
    with Cluster(copies=2) as cluster:
        cluster.kill(1)
        subprocess.run([sys.executable, "manage.py", "shell", "-c", VISITS], cwd=tmp_path, env=os.environ | cluster.env, check=True)
