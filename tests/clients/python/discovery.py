"""Clients that ask one node of a cluster of three for the others. The argument is its port."""

import asyncio
import sys

import emcache
from pymemcache.client.base import Client
from pymemcache.client.hash import HashClient

port = int(sys.argv[1])
plain = Client(("127.0.0.1", port))
values = {f"key{number}": b"%d" % number for number in range(100)}


async def use_emcache():
    client = await emcache.create_client(
        [emcache.MemcachedHostAddress("127.0.0.1", port)], autodiscovery=True, timeout=30
    )
    assert len(client.cluster_managment().nodes()) == 3
    for key, value in values.items():
        await client.set(key.encode(), value)
    await client.close()


asyncio.run(use_emcache())
assert plain.get_many(values) == values

# AWSElastiCacheHashClient, which no release of pymemcache has yet, sends this request.
reply = plain.raw_command(b"config get cluster", end_tokens=b"\n\r\nEND\r\n")
nodes = [node.split("|") for node in reply.splitlines()[-1].decode().split(" ")]
assert len(nodes) == 3
assert HashClient([(ip, int(port)) for _, ip, port in nodes]).get_many(values) == values
