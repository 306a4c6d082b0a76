"""Calls docs/recipes/lock.py for each line of its input. ../locks.rs describes the commands."""

import sys

import lock as recipe
from pymemcache.client.base import Client
from pymemcache.exceptions import MemcacheError

client = Client(("127.0.0.1", int(sys.argv[1])), connect_timeout=20, timeout=20)


def step(lock: recipe.Lock) -> bool:
    print(lock.token, flush=True)
    return input() == "continue"


for line in sys.stdin:
    try:
        match line.split():
            case ["acquire", key, ttl, wait]:
                held = recipe.acquire(client, key, int(ttl), float(wait))
                reply = held.token if held else "none"
            case ["permit", name, permits, ttl, wait]:
                held = recipe.acquire_permit(client, name, int(permits), int(ttl), float(wait))
                reply = held.token if held else "none"
            case ["lead", key, ttl]:
                recipe.lead(client, key, int(ttl), step)
                reply = "ended"
            case ["renew"]:
                reply = "renewed" if held.renew() else "failed"
            case ["left"]:
                reply = held.seconds_left()
            case ["release"]:
                held.release()
                reply = "released"
    except (MemcacheError, OSError, ValueError) as error:
        reply = f"error {error!r}"
    print(reply, flush=True)
