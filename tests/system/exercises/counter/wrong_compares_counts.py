"""Retries only if the counter has not changed, although others may change it too."""

import urllib3


def current(address: str, key: str) -> int:
    response = urllib3.request("GET", f"{address}/kv/{key}?consistency=linearizable")
    return int(response.data) if response.status == 200 else 0


def count_visit(addresses: list[str], key: str) -> int:
    before = current(addresses[-1], key)
    for address in addresses:
        try:
            response = urllib3.request("PATCH", f"{address}/kv/{key}?add=1", retries=False)
            return int(response.json()["value"])
        except urllib3.exceptions.HTTPError:
            if current(addresses[-1], key) > before:
                return before + 1
    raise ConnectionError("no node has confirmed the visit")
