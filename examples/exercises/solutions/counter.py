"""Counts visits over plain HTTP. Each visit must count exactly once."""

import uuid

import urllib3


def count_visit(addresses: list[str], key: str) -> int:
    """Returns the number of this visit. If a node does not respond, tries the next one."""
    # A client cannot tell a lost request from a lost response, but the cluster can recognize a
    # retry. So all attempts of one visit share an idempotency key, which no other visit has.
    headers = {"Idempotency-Key": str(uuid.uuid4())}
    for address in addresses:
        url = f"{address}/kv/{key}?add=1"
        try:
            response = urllib3.request("PATCH", url, headers=headers, retries=False, timeout=10)
        except urllib3.exceptions.HTTPError:
            continue
        if response.status in (200, 201):
            return int(response.json()["value"])
    raise ConnectionError("no node has confirmed the visit")
