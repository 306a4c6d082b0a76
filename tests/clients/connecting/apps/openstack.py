import sys

from oslo_cache import core
from oslo_config import cfg

config = cfg.ConfigOpts()
core.configure(config)
config([], default_config_files=[sys.argv[1]])
cache = core.configure_cache_region(config, core.create_region())
for verb, key, value in map(str.split, sys.stdin):
    try:
        result = cache.set(key, value) if verb == "set" else getattr(cache, verb)(key)
    except Exception:  # noqa: BLE001 The application ignores every error.
        result = None
    print(result if isinstance(result, str) else "-", flush=True)
