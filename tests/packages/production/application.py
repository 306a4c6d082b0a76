"""An application with pymemcache's defaults, on the machine of a proxy. The arguments are a function and its numbers."""

import contextlib
import json
import os
import random
import resource
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from pymemcache import Client, MemcacheError

BATCH = 200


def batches(keys):
    return [range(first, min(first + BATCH, keys)) for first in range(0, keys, BATCH)]


def use(keys):
    """Stores values that do not compress, and overwrites or deletes some. Writes the version of each key to a file."""
    cache = Client("127.0.0.1", default_noreply=False)
    dice = random.Random(1)
    versions = {}
    for batch in batches(keys):
        written = [f"used:{number}" for number in [*dice.choices(range(batch.stop), k=BATCH // 4), *batch]]
        version = str(batch.start)
        values = {key: f"{version} ".encode() + dice.randbytes(dice.choice([90, 900, 9000])) for key in written}
        assert cache.set_many(values) == []
        versions.update(dict.fromkeys(written, version))
        cache.delete_many(written[:10])
        versions.update(dict.fromkeys(written[:10]))
    Path("versions.json").write_text(json.dumps(versions))


def census(keys):
    """Prints the hits and the stale values among the keys of `use`."""
    cache = Client("127.0.0.1")
    versions = json.loads(Path("versions.json").read_text())
    hits = stale = 0
    for batch in batches(keys):
        for key, value in cache.get_many([f"used:{number}" for number in batch]).items():
            hits += 1
            stale += value.split(b" ")[0].decode() != versions[key]
    print(hits, stale)


def invalidate(keys):
    """Deletes keys until the file `stop` exists, and ignores errors. Prints how many, and how many of them are still there."""
    deleted = []
    unused = [f"doomed:{number}" for number in range(keys)]
    assert Client("127.0.0.1").set_many(dict.fromkeys(unused, "old"), noreply=False) == []

    def work(pause, noreply, reconnects):
        cache = Client("127.0.0.1", default_noreply=noreply)
        while not os.path.exists("stop"):
            key = unused.pop()
            with contextlib.suppress(OSError, MemcacheError):
                cache.set("long", "x" * 100_000)
                cache.delete(key)
            deleted.append(key)
            if reconnects:
                cache.close()
            time.sleep(pause)

    kinds = [(0.01, True, False), (0.01, False, False), (3, False, False), (0.01, False, True)]
    threads = [threading.Thread(target=work, args=kind) for kind in kinds]
    for thread in threads:
        thread.start()
    Path("started").touch()
    for thread in threads:
        thread.join()
    print(len(deleted), len(Client("127.0.0.1").get_many(deleted)))


def crowd(connections):
    """Restarts the proxy. Prints the stale values, the idle connections that were closed, and the longest wait."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * connections, 2 * connections))
    keys = [f"streamed:{number}" for number in range(20_000)]
    cache = Client("127.0.0.1")
    assert cache.set_many(dict.fromkeys(keys, "old"), noreply=False) == []
    stream, silent, *idle = (socket.create_connection(("127.0.0.1", 11211)) for _ in range(connections))
    silent.sendall(b"set half 0 0 10\r\nabc")
    commands = "".join(f"delete {key} noreply\r\n" for key in keys).encode() + b"mn\r\n"
    restart = subprocess.Popen("sleep 0.5; systemctl restart ringcached", shell=True)
    longest = 0

    def send():
        for at in range(0, len(commands), 1001):
            stream.sendall(commands[at : at + 1001])
            time.sleep(0.005)

    threading.Thread(target=send).start()
    while restart.poll() is None:
        began = time.monotonic()
        cache.get("any")
        longest = max(longest, time.monotonic() - began)
    assert stream.recv(4) == b"MN\r\n"
    for connection in idle:
        connection.sendall(b"mn\r\n")
    print(len(cache.get_many(keys)), sum(connection.recv(4) != b"MN\r\n" for connection in idle), int(1000 * longest))


globals()[sys.argv[1]](*map(int, sys.argv[2:]))
