"""Runs the example shops outside the checkout, with worker processes and simulated customers."""

import os
import pathlib
import random
import shutil
import threading
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from cluster import ROOT, Answer, Client, free_ports, spawn, wait_until
from packages import LEFT_BY_TOOLS, node_app, python_app

PRICE = 12


class Shop:
    """Installs a shop into a directory, and makes that the working directory. The shop and its package come from `tree`."""

    def __init__(self, name: str, folder: pathlib.Path, tree: pathlib.Path = pathlib.Path(ROOT)) -> None:
        shutil.copytree(tree / "examples" / name, folder, ignore=LEFT_BY_TOOLS, dirs_exist_ok=True)
        os.chdir(folder)
        if name == "fastapi":
            python = python_app(folder, "-r", "requirements.txt", clients=tree / "clients")
            self.serve = [python, "-m", "uvicorn", "shop:app", "--timeout-graceful-shutdown", "1", "--no-access-log"]
            self.test = [python, "-m", "pytest"]
        else:
            node_app(folder, clients=tree / "clients")
            self.serve, self.test = ["node", "server.js"], ["npm", "test"]


class Worker:
    """One process of a shop, with a port of its own."""

    def __init__(self, shop: Shop, variables: Mapping[str, str]) -> None:
        self.shop, self.port = shop, free_ports(1)[0]
        self.variables = {**os.environ, **variables, "PORT": str(self.port), "UVICORN_PORT": str(self.port)}
        self.log = pathlib.Path(f"worker-{self.port}.log")
        self.start()

    def start(self) -> None:
        self.process = spawn(self.shop.serve, self.log, self.variables)
        wait_until("the worker responds", self.front_page, 60)

    def front_page(self) -> dict[str, Any]:
        """Fetches the front page. Returns an empty dict if the request fails."""
        assert self.process.poll() is None, f"a worker has exited:\n{self.log.read_text()[-4000:]}"
        answer = Client(self.port).ask("GET", "/")
        return dict(answer.json()) if answer.ok else {}


def decided(ports: Sequence[int], method: str, path: str, body: str | None = None, headers: Mapping[str, str] | None = None,
            statuses: list[int] | None = None) -> Answer:
    """Retries a request across the ports until it gets a definite result. Appends each attempt's status to `statuses`."""
    def attempt() -> Answer | None:
        answer = Client(random.choice(ports), timeout=5).ask(method, path, body, headers)
        if statuses is not None:
            statuses.append(answer.status)
        return answer if 0 < answer.status < 500 and b'"conflict"' not in answer.body else None

    return wait_until(f"{method} {path}", attempt, 90)


def log_in(ports: Sequence[int], name: str) -> dict[str, str]:
    return {"Cookie": decided(ports, "POST", f"/login/{name}").headers["Set-Cookie"].split(";")[0]}


class Customer(threading.Thread):
    """Buys mugs until it is stopped, sending each order twice."""

    def __init__(self, name: str, workers: Sequence[Worker]) -> None:
        super().__init__(name=name, daemon=True)
        self.ports, self.leaving = [worker.port for worker in workers], threading.Event()
        self.bought: list[str] = []
        self.statuses: list[int] = []
        self.start()

    def run(self) -> None:
        cookie = log_in(self.ports, self.name)
        while not self.leaving.wait(0.5):
            order = uuid.uuid4()
            first, repeat = (decided(self.ports, "PUT", f"/orders/{order}", None, cookie, self.statuses) for _ in range(2))
            assert first.status == repeat.status and first.status in (200, 409), (first, repeat)
            if first.ok:
                self.bought.append(f"orders/{self.name}/{order}")

    def leave(self) -> None:
        self.leaving.set()
        self.join()
