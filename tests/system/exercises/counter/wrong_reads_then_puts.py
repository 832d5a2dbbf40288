"""Writes an absolute number, which is safe to repeat only if nobody else writes."""

import urllib3


def current(address: str, key: str) -> int:
    response = urllib3.request("GET", f"{address}/kv/{key}?consistency=linearizable")
    return int(response.data) if response.status == 200 else 0


def count_visit(addresses: list[str], key: str) -> int:
    number = current(addresses[-1], key) + 1
    for address in addresses:
        url = f"{address}/kv/{key}?consistency=linearizable"
        try:
            urllib3.request("PUT", url, body=str(number), retries=False)
        except urllib3.exceptions.HTTPError:
            continue
        return number
    raise ConnectionError("no node has confirmed the visit")
