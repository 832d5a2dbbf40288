"""Gives all visits the same idempotency key."""

import urllib3


def count_visit(addresses: list[str], key: str) -> int:
    for address in addresses:
        url = f"{address}/kv/{key}?add=1"
        headers = {"Idempotency-Key": "visit"}
        try:
            response = urllib3.request("PATCH", url, headers=headers, retries=False, timeout=10)
        except urllib3.exceptions.HTTPError:
            continue
        if response.status in (200, 201):
            return int(response.json()["value"])
    raise ConnectionError("no node has confirmed the visit")
