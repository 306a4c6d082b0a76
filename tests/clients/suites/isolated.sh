#!/bin/sh
# Runs a command in a new network namespace, in which ringcached listens on the ports and the socket that the clients' test
# suites expect. Call it with `unshare --net --pid --fork`, so that the servers end with the command.
#
# Arguments: an empty directory, the server's program, and the command. In the namespace, `memcached` is the server too.
set -eu
directory=$1
server=$2
shift 2

ip link set lo up
ln -s "$server" "$directory/memcached"
export PATH="$directory:$PATH"
MEMCACHED_PORT_FILENAME="$directory/ports" memcached -t 2 -l '127.0.0.1:11211,[::1]:11211,127.0.0.1:5000' &
memcached -t 2 -s /tmp/memcached.sock &
until [ -s "$directory/ports" ] && [ -S /tmp/memcached.sock ]; do sleep 0.02; done
# As in memcached, records expire at whole seconds. gomemcache touches a record with 2 s to live after 1 s, which is
# too late if it was written at the end of a second. So the command starts 100 to 200 ms into a second. It must not
# start earlier, because the server's coarse clock lags by a few milliseconds.
until [ "$(date +%1N)" = 1 ]; do sleep 0.02; done
exec "$@"
