#!/usr/bin/env python3
"""Checks and measures sites that a network with delay and loss connects, over TLS or QUIC.

It needs root, iproute2 and openssl. The rows outage, lag and memory need memtier_benchmark.
"""

import argparse
import os
import signal
import sys

import faults
import figures

ROWS = {
    row.__name__: row
    for row in (
        faults.converge,
        faults.outage,
        faults.resume,
        figures.lag,
        figures.hits,
        figures.memory,
    )
}


def main() -> None:
    rows = "\n".join(f"  {name:9} {row.__doc__}" for name, row in ROWS.items())
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, epilog=rows, formatter_class=formatter)
    add = parser.add_argument
    add("rows", choices=ROWS, nargs="+")
    add("--programs", type=os.path.abspath, default="target/bridge", help="folder of the programs")
    add("--memtier", default="memtier_benchmark", help="its path")
    add("--transports", choices=["tls", "quic"], nargs="+", default=["tls", "quic"])
    add("--congestion", help="of TCP, such as cubic or bbr; by default, that of this machine")
    add("--runs", type=int, default=50, help="of converge")
    add("--outage", type=int, default=600, help="its seconds")
    add("--seconds", type=float, default=20, help="of each measurement of lag")
    add("--losses", type=float, nargs="+", default=[0, 0.1], help="percent, for lag")
    add("--writes", type=int, default=50_000, help="per second, for lag")
    add("--value-bytes", type=int, default=100, help="for lag")
    add("--flags", default="", help="of the nodes, for lag")
    options = parser.parse_args()
    # Exits through the cleanup, which removes the namespaces.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    for name in options.rows:
        ROWS[name](options)
        sys.stdout.flush()


if __name__ == "__main__":
    main()
