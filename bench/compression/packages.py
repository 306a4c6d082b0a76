"""Values as applications store them, made from Debian's package index (`apt-cache dumpavail`)."""

import functools
import html
import json
import pickle
import random
import subprocess
from collections.abc import Callable

Package = dict[str, str | int]
PERSONAL = {"maintainer", "original_maintainer", "uploaders"}
CHECKSUMS = {"sha256", "md5sum", "description_md5"}
SUMMARY = ("package", "version", "section", "installed_size", "description")


def parse(paragraph: str) -> Package:
    lines = (line.partition(": ") for line in paragraph.replace("\n ", " ").splitlines())
    fields = ((name.lower().replace("-", "_"), text) for name, _, text in lines)
    return {name: int(it) if it.isdigit() else it for name, it in fields if name not in PERSONAL}


@functools.cache
def packages() -> list[Package]:
    index = subprocess.check_output(["apt-cache", "dumpavail"], text=True)
    found = [parse(paragraph) for paragraph in index.strip().split("\n\n")]
    if len(found) < 20_000:
        raise SystemExit("the package index is empty: run apt-get update")
    # Unlike neighbours in a cache, those in the index are similar.
    random.Random(1).shuffle(found)
    return found


def document(number: int) -> bytes:
    return json.dumps(packages()[number]).encode()


def summary(number: int) -> bytes:
    return pickle.dumps({name: packages()[number].get(name) for name in SUMMARY}, 5)


@functools.cache
def fragment(number: int) -> bytes:
    package = packages()[number]
    link = f'<a href="/packages/{package["package"]}">{package["package"]}</a>'
    rows = "".join(
        f'    <dt class="detail-list__name">{name}</dt>'
        f'<dd class="detail-list__value">{html.escape(str(value))}</dd>\n'
        for name, value in package.items()
        if name not in CHECKSUMS
    )
    title = f'<article class="card card--package"><h2 class="card__title">{link}</h2>'
    return f'{title}\n  <dl class="detail-list">\n{rows}  </dl></article>\n'.encode()


def page(number: int) -> bytes:
    return b"".join(map(fragment, random.Random(number).sample(range(len(packages())), 20)))


KINDS: dict[str, tuple[bytes, Callable[[int], bytes]]] = {
    "json": (b"api:v2:package:", document),
    "pickles": (b":1:shop.package.summary.", summary),
    "fragments": (b"views/packages/_card:", fragment),
    "pages": (b"page:/packages?page=", page),
}


def values(kind: str) -> list[bytes]:
    """Up to 100 MB of different values."""
    make = KINDS[kind][1]
    mean_bytes = sum(len(make(number)) for number in range(200)) // 200
    return [make(number) for number in range(min(len(packages()), 10**8 // mean_bytes))]
