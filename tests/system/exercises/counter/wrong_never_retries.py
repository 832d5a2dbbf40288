"""Assumes that a request without a response was applied."""

import urllib3


def current(address: str, key: str) -> int:
    response = urllib3.request("GET", f"{address}/kv/{key}?consistency=linearizable")
    return int(response.data) if response.status == 200 else 0


def count_visit(addresses: list[str], key: str) -> int:
    try:
        response = urllib3.request("PATCH", f"{addresses[0]}/kv/{key}?add=1", retries=False)
    except urllib3.exceptions.HTTPError:
        return current(addresses[-1], key)
    return int(response.json()["value"])
