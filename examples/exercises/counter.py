"""Counts visits over plain HTTP. Each visit must count exactly once."""

import urllib3


def count_visit(addresses: list[str], key: str) -> int:
    """Returns the number of this visit. If a node does not respond, tries the next one."""
    for address in addresses:
        url = f"{address}/kv/{key}?add=1"
        try:
            response = urllib3.request("PATCH", url, retries=False, timeout=10)
        except urllib3.exceptions.HTTPError:
            continue
        if response.status in (200, 201):
            return int(response.json()["value"])
    raise ConnectionError("no node has confirmed the visit")
