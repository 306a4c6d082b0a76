import sys

import pylibmc
from pymemcache import HashClient

name, *servers = sys.argv[1:]
modes = {"libmemcached-consistent": {"ketama": True}, "libmemcached-ketama": {"ketama_weighted": True}}
if name.startswith("pymemcache"):
    client = HashClient(servers, default_noreply=False, allow_unicode_keys=True)
else:
    client = pylibmc.Client(servers, behaviors=modes.get(name))
for number in range(1000):
    key = ["user:", "ü日", "it's", "'\"\\"][number % 4] + str(number)
    client.set(key.encode() if name.endswith("bytes") else key, "v")
