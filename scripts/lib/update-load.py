"""Writes new keys with the Python client until SIGTERM, for scripts/checks/update.

usage: python3 scripts/lib/update-load.py BUCKET DIR GATEWAY_URL NODE_URL...

Each acknowledged write becomes a file in DIR, for `quorate verify`. Exits with 1 as soon as a
request fails, or a read does not return the value that was just written.
"""

import secrets
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from quorate_client import Client

PAUSE_SECONDS = 0.03
TIMEOUT_SECONDS = 30

stopping = threading.Event()


def write(bucket_name, directory, urls):
    try:
        with Client(*urls) as client:
            bucket = client.bucket(bucket_name)
            while not stopping.wait(PAUSE_SECONDS):
                key, value = secrets.token_hex(8), secrets.token_hex(500)
                bucket.put(key, value, timeout=TIMEOUT_SECONDS)
                (directory / key).write_text(value)
                found = bucket.get(key, timeout=TIMEOUT_SECONDS)
                assert found.text() == value, f"{key} has another value"
    finally:
        stopping.set()


def main():
    bucket, directory, gateway, *urls = sys.argv[1:]
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    # One client uses the gateway. The others list the nodes in different orders.
    url_lists = [[gateway], *(urls[first:] + urls[:first] for first in range(len(urls)))]
    with ThreadPoolExecutor(len(url_lists)) as pool:
        writers = [pool.submit(write, bucket, Path(directory), urls) for urls in url_lists]
    for writer in writers:
        writer.result()


if __name__ == "__main__":
    main()
