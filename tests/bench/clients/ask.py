"""A client with Python's `requests`."""

import time
from contextlib import suppress

import requests

if __name__ == "__main__":
    session = requests.Session()
    while True:
        with suppress(OSError):
            session.get("https://shop.test/seen/requests", timeout=10, verify="ca.pem")
        time.sleep(1)
