"""Type-checks and tests the example shops in examples/, and runs them under random faults for five minutes."""

import argparse
import collections
import json
import os
import pathlib
import re
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator

import pytest
from cluster import ROOT, WORK, aim, check, note, path_of, program, run, wait_until
from shops import PRICE, Customer, Shop, Worker, decided

FIRST_STOCK = 100
ROUND_SECONDS = 10
# The number of mugs restocked when the shop sells out. It is small so that customers often compete for the last one.
DELIVERY = 20


@pytest.fixture(params=["fastapi", "express"])
def shop(request: pytest.FixtureRequest, tmp_path: pathlib.Path) -> Shop:
    os.environ["A3_BINARY"] = os.path.abspath(program())
    return Shop(request.param, tmp_path)


@pytest.fixture
def hosts(shop: Shop, options: argparse.Namespace) -> Iterator[str]:
    command = [os.environ["A3_BINARY"], "dev", "--chaos", str(options.seed), "--", "sh", "-c", "printenv A3_HOST; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as dev:
        assert dev.stdout
        yield dev.stdout.readline().strip()


@pytest.mark.gate
def test_types(shop: Shop) -> None:
    """The shop passes `mypy --strict` or `tsc --strict`, and charges a duplicate order only once."""
    if "pytest" in shop.test:
        run(sys.executable, "-m", "mypy", "--strict", "--cache-dir", f"{WORK}/mypy-shop", "--python-executable", shop.test[0], "shop.py")
        assert "1 passed" in run(*shop.test, "-k", "charged_once")
    else:
        run("npm", "run", "types")
        assert "pass 2" in run(*shop.test, "--", "--test-name-pattern=charged once|all three")


@pytest.mark.gate
@pytest.mark.no_program
def test_quotes() -> None:
    """Code excerpts in the docs match the example sources."""
    quote = re.compile(r"^```\w+\n(?:#|//) (examples/\S+)\n(.*?)^```", re.DOTALL | re.MULTILINE)
    quotes = [(page, found) for page in pathlib.Path(ROOT, "docs").rglob("*.md") for found in quote.findall(page.read_text())]
    assert quotes
    for page, (name, text) in quotes:
        source = " ".join(pathlib.Path(ROOT, name).read_text().split())
        for part in re.split(r"(?:#|//) \.\.\.\n", text):
            assert " ".join(part.split()) in source, f"{page} quotes lines that {name} does not contain:\n{part}"


def test_tests(shop: Shop) -> None:
    """Runs a shop's full test suite."""
    note(run(*shop.test)[-200:])


def seconds_until(what: str, condition: Callable[[], object]) -> float:
    begin = time.monotonic()
    wait_until(what, condition, 60)
    return time.monotonic() - begin


def change_flags(nodes: list[int], workers: list[Worker]) -> float:
    banner = str(uuid.uuid4())
    assert decided(nodes, "PUT", "/kv/flags/shop", json.dumps({"banner": banner, "orders_a_minute": 10**6}), {"Idempotency-Key": banner}).ok
    return seconds_until("every worker sees the new flags", lambda: all(worker.front_page().get("banner") == banner for worker in workers))


def restart_leader(workers: list[Worker]) -> tuple[float, float]:
    """Restarts the leader. Returns how long it took to exit, and how long another worker then took to replace it."""
    leader = wait_until("a leader is elected", lambda: next((worker for worker in workers if worker.front_page().get("leads")), None), 60)
    leader.process.terminate()
    shutdown = seconds_until("the leader exits", lambda: leader.process.poll() is not None)
    vacancy = seconds_until("a standby takes over", lambda: any(worker.front_page().get("leads") for worker in workers if worker != leader))
    leader.start()
    return shutdown, vacancy


def test_chaos(shop: Shop, hosts: str, options: argparse.Namespace) -> None:
    """Three workers take orders under `a3 dev --chaos`, while flags change and leaders get SIGTERM."""
    nodes = [int(host.rpartition(":")[2]) for host in hosts.split(",")]
    workers = [Worker(shop, {"A3_HOST": hosts}) for _ in range(3)]
    change_flags(nodes, workers)
    customers = [Customer(name, workers) for name in ("ada", "bob", "cy", "dee")]
    end, rounds, delivered = time.monotonic() + (60 if options.ci else 300), [], FIRST_STOCK
    while (begin := time.monotonic()) < end:
        if sum(len(customer.bought) for customer in customers) >= delivered:
            assert decided(nodes, "PATCH", f"/kv/stock/mug?add={DELIVERY}", None, {"Idempotency-Key": str(begin)}).ok
            delivered += DELIVERY
        rounds.append((change_flags(nodes, workers), *restart_leader(workers)))
        customers[0].join(begin + ROUND_SECONDS - time.monotonic())
    for customer in customers:
        customer.leave()

    def read(key: str) -> bytes:
        return bytes(decided(nodes, "GET", path_of(key, consistency="linearizable")).body)

    sold, stock = sum(len(customer.bought) for customer in customers), int(read("stock/mug"))
    statuses = collections.Counter(status for customer in customers for status in customer.statuses)
    note(f"responses to orders (0: the worker was restarting, or took 5 s): {dict(statuses)}")
    check(stock >= 0 and sold + stock == delivered, f"{sold} mugs were each sold once, and {stock} are left")
    check(options.ci or statuses[409] > 0, "the shop sold out at least once")
    check(
        all(int(read(f"charged/{customer.name}")) == PRICE * len(customer.bought) for customer in customers),
        "each order is charged exactly once",
    )
    wait_until("the last orders are shipped", lambda: all(b"shipped" in read(customer.bought[-1]) for customer in customers), 60)
    for what, limit, times in zip(
        ("flags propagate", "the leader exits", "another worker takes over"), (15, 2, 5), zip(*rounds, strict=True), strict=True
    ):
        aim(
            max(times) <= limit,
            f"{what} within {max(times):.1f} s in {len(times)} rounds; the median is {sorted(times)[len(times) // 2]:.1f} s",
        )
