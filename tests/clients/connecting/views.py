import runpy
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from django.conf import settings
from django.core.cache import cache, close_caches

snippet, value, calls = runpy.run_path(sys.argv[1]), "v" * 3000, []
settings.configure(CACHES=snippet["CACHES"])


def compute():
    calls.append(1)
    time.sleep(0.3)
    return value


def view(number):
    """Django closes its connections after each request."""
    try:
        return sum(cache.get(f"user:{it}") == value for it in range(number, number + 10))
    finally:
        close_caches()


if sys.argv[2:] == ["crowd"]:
    with ThreadPoolExecutor(20) as threads:
        values = list(threads.map(lambda _: snippet["fetch"](cache, "key", compute, 60), range(20)))
    print(f"{len(calls)} call, {values.count(value)} values")
else:
    cache.set_many({f"user:{it}": value for it in range(400)})
    print("ready", flush=True)
    sys.stdin.read()
    print(sum(map(view, range(0, 400, 10))))
