"""A pytest plugin that makes the reference counts in pylibmc's suite repeatable.

The suite compares the reference counts of strings such as "key" before and after a call. CPython's
cache of type attributes also refers to such names, and evicts them depending on their addresses.
The suite runs a full garbage collection before each count, so the plugin empties that cache then.
"""

import gc
import sys

OLDEST_GENERATION = 2


def clear_type_cache(phase: str, info: dict[str, int]) -> None:
    if phase == "stop" and info["generation"] == OLDEST_GENERATION:
        sys._clear_type_cache()


gc.callbacks.append(clear_type_cache)
