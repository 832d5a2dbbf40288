"""Reads the counter and writes it back with a condition and an idempotency key."""

import uuid
from typing import Any

import urllib3


def send(addresses: list[str], key: str, method: str, **options: Any) -> urllib3.BaseHTTPResponse:
    for address in addresses:
        url = f"{address}/kv/{key}?consistency=linearizable"
        try:
            return urllib3.request(method, url, retries=False, timeout=10, **options)
        except urllib3.exceptions.HTTPError:
            continue
    raise ConnectionError("no node has responded")


def count_visit(addresses: list[str], key: str) -> int:
    while True:
        headers = {"Idempotency-Key": str(uuid.uuid4())}
        current = send(addresses, key, "GET")
        if current.status == 404:
            number = 1
            headers["If-None-Match"] = "*"
        else:
            number = int(current.data) + 1
            headers["If-Match"] = current.headers["ETag"]

        if send(addresses, key, "PUT", body=str(number), headers=headers).status in (200, 201):
            return number
