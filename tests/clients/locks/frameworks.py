"""Uses the locks of Django, dogpile.cache, sherlock and tooz, unchanged. The argument is a port."""

import sys

import pylibmc
import pytest
import sherlock
from django.core.cache.backends.memcached import PyMemcacheCache
from dogpile.cache import make_region
from pymemcache.client.base import Client
from pymemcache.exceptions import MemcacheClientError
from tooz import coordination

SERVER = f"127.0.0.1:{sys.argv[1]}"


def assert_is_lock(key: str) -> None:
    """Only a lock refuses a set, so this shows that the framework's key is under a prefix."""
    client = Client(SERVER, default_noreply=False)
    assert client.get(key) is not None
    with pytest.raises(MemcacheClientError):
        client.set(key, "x", 30)


def django() -> None:
    cache = PyMemcacheCache(SERVER, {})
    assert cache.add("lock:django", "first", 30)
    assert not cache.add("lock:django", "second", 30)
    assert cache.get("lock:django") == "first"
    assert_is_lock(":1:lock:django")
    assert cache.touch("lock:django", 30)
    assert cache.delete("lock:django")
    assert cache.add("lock:django", "second", 30)


def dogpile() -> None:
    arguments = {"url": SERVER, "distributed_lock": True, "lock_timeout": 30}
    region = make_region().configure("dogpile.cache.pymemcache", arguments=arguments)
    other = region.backend.get_mutex("page")

    def create() -> str:
        assert_is_lock("_lockpage")
        assert not other.acquire(wait=False)
        return "value"

    assert region.get_or_create("page", create) == "value"
    assert other.acquire(wait=False)


def sherlock_locks() -> None:
    client = pylibmc.Client([SERVER], binary=True)
    first, second = (sherlock.MCLock("lock:sherlock", client=client, expire=30) for _ in "ab")
    assert first.acquire(blocking=False)
    assert not second.acquire(blocking=False)
    assert_is_lock("lock:sherlock")
    first.release()
    with second:
        assert first.locked()
    assert not first.locked()


def tooz_locks() -> None:
    members = [coordination.get_coordinator(f"memcached://{SERVER}", it) for it in (b"a", b"b")]
    for member in members:
        member.start()
    first, second = (member.get_lock(b"job") for member in members)
    assert first.acquire(blocking=False)
    assert first.heartbeat()
    assert first.is_still_owner()
    assert not second.acquire(blocking=False)
    assert_is_lock("__TOOZ_LOCK_job")
    assert first.release()
    assert second.acquire(blocking=False)


tooz_locks()
django()
dogpile()
sherlock_locks()
print("ok")
