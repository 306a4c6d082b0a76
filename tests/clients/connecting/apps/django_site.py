"""Arguments: the snippet, and `wsgi`, `asgi` or `crowd`."""

import asyncio
import runpy
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

snippet = runpy.run_path(sys.argv[1])
settings.configure(CACHES=snippet["CACHES"], ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
django.setup()


def view(request, verb, key, value):
    result = cache.set(key, value) if verb == "set" else getattr(cache, verb)(key)
    return HttpResponse(result if isinstance(result, str) else "-")


urlpatterns = [path("<verb>/<key>/<value>", view)]


def request(url):
    if sys.argv[2] == "wsgi":
        return Client(raise_request_exception=False).get(url)
    return asyncio.run(AsyncClient(raise_request_exception=False).get(url))


def crowd():
    calls = []

    def compute():
        calls.append(1)
        time.sleep(0.3)
        return "value"

    with ThreadPoolExecutor(20) as threads:
        values = list(threads.map(lambda _: snippet["fetch"](cache, "key", compute, 60), range(20)))
    print(f"{len(calls)} call, {values.count('value')} values")


if sys.argv[2] == "crowd":
    crowd()
else:
    for line in sys.stdin:
        response = request("/" + "/".join(line.split()))
        print(response.text if response.status_code == 200 else "-", flush=True)
