"""A lock, a semaphore and a leader on Ringcache, for pymemcache.

    client = Client("127.0.0.1:11211", connect_timeout=1, timeout=2)
    lock = acquire(client, "lock:report", ttl=10, wait=60)
    if lock:
        try:
            write_report(lock.token)  # The storage must refuse lower tokens: see fencing.sql.
        finally:
            lock.release()

Keys must start with a --lock-prefix, and `ttl` is in seconds, up to --lock-ttl-max.
"""

import math
import random
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from pymemcache.client.base import Client
from pymemcache.exceptions import MemcacheServerError

# After these errors, a command may or may not have been executed.
IN_DOUBT = (OSError, MemcacheServerError)
# The server's clock may run 1 % faster than ours.
SAFE_SHARE = 0.99
# Tokens are below this limit, and the CAS uniques of other keys are above it.
TOKEN_LIMIT = 2**53


def now() -> float:
    # Unlike time.monotonic(), this Linux clock also runs while the machine is suspended.
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass
class Lock:
    """One grant of a lock. Its token is higher than those of all earlier grants of the key."""

    client: Client
    key: str
    owner: bytes
    ttl: int
    token: int
    deadline: float = 0.0

    def seconds_left(self) -> float:
        """For how long nobody else can get the lock."""
        return max(0.0, self.deadline - now())

    def renew(self) -> bool:
        """Extends the lock. After False, seconds_left() is 0 unless it is worth trying again."""
        sent = now()
        try:
            stored = self.client.cas(self.key, self.owner, self.token, self.ttl, noreply=False)
        except IN_DOUBT:
            return False
        self.deadline = sent + self.ttl * SAFE_SHARE if stored else 0.0
        return bool(stored)

    def release(self) -> None:
        """Frees the lock, unless it has another owner. After an error, it expires."""
        self.deadline = 0.0
        with suppress(*IN_DOUBT):
            # A delete has no token, so it could free the next owner's lock.
            self.client.cas(self.key, self.owner, self.token, expire=-1, noreply=False)


def acquire(client: Client, key: str, ttl: int, wait: float = 0) -> Lock | None:
    """Returns None if the lock stays taken for `wait` seconds. Raises if the last try fails."""
    return _acquire_any(client, [key], ttl, wait)


def acquire_permit(
    client: Client, name: str, permits: int, ttl: int, wait: float = 0
) -> Lock | None:
    """A semaphore: acquires one of `permits` locks. Compare tokens only within one key."""
    return _acquire_any(client, [f"{name}:{number}" for number in range(permits)], ttl, wait)


def lead(client: Client, key: str, ttl: int, step: Callable[[Lock], bool]) -> None:
    """Waits to become the leader, and repeats `step` until it returns False or the role is lost.

    A step must take less than a third of `ttl`.
    """
    lock = acquire(client, key, ttl, wait=math.inf)
    assert lock is not None
    try:
        while True:
            if lock.seconds_left() < ttl * 2 / 3:
                lock.renew()
            if lock.seconds_left() < ttl / 3 or not step(lock):
                return
    finally:
        lock.release()


def _acquire_any(client: Client, keys: list[str], ttl: int, wait: float) -> Lock | None:
    owner, give_up = secrets.token_hex(16).encode(), now() + wait
    while True:
        is_last = now() >= give_up
        try:
            for key in random.sample(keys, len(keys)):
                if lock := _try_acquire(client, key, owner, ttl):
                    return lock
        except IN_DOUBT:
            if is_last:
                raise
        if is_last:
            return None
        time.sleep(random.uniform(0.02, 0.1))


def _try_acquire(client: Client, key: str, owner: bytes, ttl: int) -> Lock | None:
    sent = now()
    # By default, pymemcache reads no reply and reports every add as stored.
    stored = client.add(key, owner, ttl, noreply=False)
    holder, token = client.gets(key)
    if holder != owner:
        return None
    lock = Lock(client, key, owner, ttl, int(token))
    if lock.token >= TOKEN_LIMIT:
        raise ValueError(f"{key} does not start with a --lock-prefix")
    if stored:
        lock.deadline = sent + ttl * SAFE_SHARE
    else:
        # An earlier add has lost its reply. Only an acknowledged command makes the lock safe.
        lock.renew()
    return lock if lock.seconds_left() > 0 else None
