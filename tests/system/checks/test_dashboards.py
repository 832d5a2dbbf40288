"""Metrics, dashboards, rules: every panel of every dashboard shows data, every alert loads, and a dead node raises one.

First the files: promtool's checks and rule tests, the rules that every panel keeps, Grafana's own TypeScript types. Then
three nodes and a real Prometheus (Debian's package): load, a node killed and back, killed again until the alert fires,
back with an empty disk, a repair. Then every query of every panel, as Grafana would send it. Last, all nodes are killed,
and Grafana's library computes what each tile and timeline showed during the run.

No Grafana server takes part. `--picture FOLDER` draws the panels from this run's data.
"""

import glob
import json
import math
import os
import re
import socket
import subprocess
import threading
import time

import dashboards
import panels
import tiles
from cluster import ROOT, Client, Cluster, Failed, check, debian, free_ports, note, path_of, program, run, say, spawn, wait_until
from load import Load
from panels import View, ask
from picture import picture
from test_damaged_rows import EDIT, KEYS, a3, damage, filled_cluster, row

RULES = os.path.join(ROOT, "grafana", "rules")
# Alerts that may fire in this run. One node is killed and returns with an empty disk, which causes
# all of them.
EXPECTED = {"A3NodeDown", "A3NodeNotReady", "A3SlotsStoodIn", "A3OperationsFailing", "A3WritesUnknown", "A3DatabaseSetAside",
            "A3RequestsShed"}
LEAST_NON_ZERO = 0.8


# --- the files -------------------------------------------------------------------------------------------------------


def promtool(*arguments, stdin=None, cwd=None):
    done = subprocess.run(["promtool", *arguments], input=stdin, capture_output=True, cwd=cwd)
    said = (done.stdout + done.stderr).decode()
    if done.returncode:
        raise Failed(f"promtool {' '.join(arguments)}:\n{said[-3000:]}")
    return said


def files():
    promtool("check", "config", *(os.path.join(ROOT, "grafana", name) for name in ("prometheus.yml", "prometheus.compose.yml")))
    promtool("check", "rules", *glob.glob(os.path.join(RULES, "*.yml")))
    promtool("test", "rules", *glob.glob(os.path.join(RULES, "tests", "*.yml")))
    note("promtool takes the configuration and the rules, and their tests hold")
    found = dashboards.load()
    for name, dashboard in found.items():
        dashboards.lint(name, dashboard)
    dashboards.lint_texts()
    dashboards.check_types(found)


def local_targets():
    """prometheus.yml must name the nodes that `a3 dev` starts by default."""
    usage = run(program(), "dev", "--help")
    count, port = (int(re.search(rf"--{flag} <[^\[]*\[default:\s+(\d+)", usage)[1]) for flag in ("nodes", "base-port"))
    with open(os.path.join(ROOT, "grafana", "prometheus.yml")) as file:
        targets = re.findall(r"[\w.]+:\d+", file.read())
    check(targets == [f"127.0.0.1:{port + n}" for n in range(count)], f"prometheus.yml scrapes the nodes of a3 dev: {targets}")


def alerts(client):
    """As Prometheus loaded them: each is complete, has its runbook, and is tested both ways."""
    groups = ask(client, "/api/v1/rules")["groups"]
    rules = [rule for group in groups for rule in group["rules"] if rule["type"] == "alerting"]
    tests = "".join(open(path).read() for path in glob.glob(os.path.join(RULES, "tests", "*.yml")))
    for rule in rules:
        name, notes = rule["name"], rule["annotations"]
        page = os.path.join(ROOT, notes.get("runbook_url", ""))
        tested = [f"name: {name} {what}" in tests for what in ("fires", "stays quiet")]
        complete = rule["labels"].get("severity") in ("warning", "critical") and notes.get("summary") and notes.get("description")
        if not (complete and os.path.isfile(page) and all(tested)):
            raise Failed(f"{name}: severity, summary, description, runbook or a test is missing")
        if name not in open(page).read():
            raise Failed(f"{page} is about another alert than {name}")
    sick = [rule["name"] for group in groups for rule in group["rules"] if rule["health"] != "ok"]
    check(len(rules) >= 12 and not sick, f"{len(rules)} alerts load and are judged, each with a runbook and tests {sick or ''}".rstrip())
    return [rule["name"] for group in groups for rule in group["rules"] if rule["type"] == "recording"]


# --- Prometheus ------------------------------------------------------------------------------------------------------


def instance(node):
    return f"127.0.0.1:{node.http}"


class Prometheus:
    """Scrapes the nodes every second, and two other jobs: itself, and a port on which nothing listens."""

    def __init__(self, cluster, token_file=None, interval="1s"):
        self.folder = cluster.folder
        self.port, closed = free_ports(2)
        self.client = Client(self.port)
        jobs = {"a3": [*map(instance, cluster.nodes)], "itself": [f"127.0.0.1:{self.port}"], "closed": [f"127.0.0.1:{closed}"]}
        config = {
            "global": {"scrape_interval": interval, "scrape_timeout": interval, "evaluation_interval": "1s"},
            "rule_files": [os.path.join(RULES, "*.yml")],
            "scrape_configs": [{"job_name": job, "static_configs": [{"targets": targets}]} for job, targets in jobs.items()],
        }
        if token_file:
            config["scrape_configs"][0]["authorization"] = {"credentials_file": token_file}
        with open(os.path.join(self.folder, "prometheus.yml"), "w") as file:
            json.dump(config, file)
        self.start()

    def start(self):
        self.process = spawn(["prometheus", f"--config.file={self.folder}/prometheus.yml", f"--storage.tsdb.path={self.folder}/prometheus",
                              f"--web.listen-address=127.0.0.1:{self.port}"], os.path.join(self.folder, "prometheus.log"))
        wait_until("Prometheus is ready", lambda: self.client.ask("GET", "/-/ready").ok, 30)

    def kill(self):
        self.process.kill()
        self.process.wait()


def moment_of(client, query):
    """Waits until a query has a result, and returns the time of that result."""
    return wait_until(query, lambda: ask(client, "/api/v1/query", query=query)["result"], 30, every=0.2)[0]["value"][0]


def firing(client):
    return {(a["labels"]["alertname"], a["labels"].get("instance")) for a in ask(client, "/api/v1/alerts")["alerts"] if a["state"] == "firing"}


# --- what a cluster goes through -------------------------------------------------------------------------------------


class Everything:
    """A client that does every operation at every level, and is slow now and then."""

    def __init__(self, nodes):
        self.nodes, self.going = nodes, True
        self.thread = threading.Thread(target=self.work, daemon=True)

    def work(self):
        turn = 0
        while self.going:
            turn += 1
            node, client = self.nodes[turn % len(self.nodes)], Client(self.nodes[turn % len(self.nodes)].http)
            for level in ("one", "quorum", "all", "linearizable"):
                key = f"level-{level}-{turn % 40}"
                client.ask("PUT", path_of(key, consistency=level), os.urandom(2000))
                client.ask("GET", path_of(key, consistency=level))
                if turn % 4 == 0:
                    client.ask("DELETE", path_of(key, consistency=level))
            for _ in range(2):  # The condition of the second write fails.
                client.ask("PUT", path_of(f"absent-{turn}"), b"x", {"If-None-Match": "*"})
            client.close()
            if turn % 100 == 1:
                threading.Thread(target=self.dawdle, args=(self.nodes[0],), daemon=True).start()
            time.sleep(0.02)

    @staticmethod
    def dawdle(node):
        """Half a request, and no more: the node hangs up."""
        with socket.create_connection(("127.0.0.1", node.http)) as slow:
            slow.sendall(b"GET /livez HTTP/1.1\r\n")
            slow.settimeout(30)
            try:
                slow.recv(1000)
            except OSError:
                pass

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.going = False
        self.thread.join(30)


def live_through(cluster, client):
    """Returns the moments of the run until the dead node's alert, and the time of its end."""
    victim = cluster.nodes[2]
    idle = moment_of(client, "count(count_over_time(a3_node_ready[10s]) > 2) == 3")
    with Load(cluster.nodes, keys=200, threads=3) as load, Everything(cluster.nodes[:2]):
        healthy = moment_of(client, f'sum(min_over_time(up{{job="a3"}}[4s])) == 3 and vector(time()) > {idle + 15}')
        healthy -= 2  # A scrape that was still running may yet fail, and counts from its start.
        noise = ask(client, "/api/v1/query", query='ALERTS{alertstate="firing"}')["result"]
        check(not noise, f"no alert fires while all is well {noise or ''}".rstrip())
        victim.kill()
        load.targets = cluster.nodes[:2]
        time.sleep(5)
        victim.start().wait_ready(30)
        load.targets = cluster.nodes
        cluster.drained(60)
        say(f"  ok  {victim.name} was killed and has its hints")
        time.sleep(10)
        load.targets = cluster.nodes[:2]
        victim.kill()
        killed = time.time()
        down = ("A3NodeDown", instance(victim))
        wait_until("the alert for the dead node fires", lambda: down in firing(client), 120, every=0.5)
        alerted = moment_of(client, 'ALERTS{alertname="A3NodeDown", alertstate="firing"}')
        say(f"  ok  A3NodeDown fires for the killed node, {alerted - killed:.0f} s after its end")
        os.remove(os.path.join(victim.data, "a3.db"))
        victim.start().wait_ready(120)
        load.targets = cluster.nodes
        wait_until("the alert is over", lambda: down not in firing(client), 30, every=0.5)
        say("  ok  it is over when the node is back, with what it fetched from the others")
        operation = cluster.nodes[0].ask("POST", "/repair", b"{}", {"Content-Type": "application/json"})
        check(operation.status == 202, f"a repair runs {operation if operation.status != 202 else ''}".rstrip())
        where = operation.headers["Location"]
        wait_until("the repair ends", lambda: cluster.nodes[0].ask("GET", where).json()["state"] != "running", 60, every=0.2)
        time.sleep(6)
    if load.wrong:
        raise Failed(f"{len(load.wrong)} wrong answers: {load.wrong[:3]}")
    surprises = {name for name, _ in firing(client)} - EXPECTED
    check(not surprises, f"no other alert fires than what a killed node explains {surprises or ''}".rstrip())
    return (idle, healthy, killed + 60, alerted), time.time()


def kill_all(cluster, prometheus):
    """Returns a time at which Prometheus has found all nodes down.

    The first node dies while Prometheus is stopped. Its last samples then get no staleness marker,
    and queries return them for five more minutes.
    """
    first, *others = cluster.nodes
    for node in others:
        node.kill()
    moment_of(prometheus.client, 'sum(up{job="a3"}) == 1')
    prometheus.kill()
    first.kill()
    prometheus.start()
    found = moment_of(prometheus.client, 'count(up{job="a3"} == 0) == 3')
    # The last point of a timeline may be a step old.
    return moment_of(prometheus.client, f"vector(time()) > {found + panels.STEP}")


# --- every query -----------------------------------------------------------------------------------------------------


def every_query(client, found, view):
    """Results by dashboard and panel; and what must not be. The queries of tiles, too, cover the whole run here."""
    results, empty, broken, zero, count = {}, [], [], [], 0
    for name, dashboard in found.items():
        values = panels.variables(client, dashboard, view)
        for panel, target in dashboards.queries(dashboard):
            count += 1
            data = panels.series(client, target, values, view, is_instant=False)
            series = [(legend, [(float(t), float(v)) for t, v in points]) for legend, points in data]
            results.setdefault(name, {}).setdefault(panel["id"], []).extend(series)
            numbers, what = [v for _, points in series for _, v in points], f"{name}, {panel['title']}: {target['expr']}"
            if not numbers:
                empty.append(what)
            elif not all(map(math.isfinite, numbers)):
                broken.append(what)
            elif not any(numbers):
                zero.append(what)
    check(not empty, f"each of {count} queries gives data" + "".join(f"\n    {what}" for what in empty))
    check(not broken, "none gives NaN" + "".join(f"\n    {what}" for what in broken))
    # This cluster is open, so no request has an access token.
    of_tokens = sum("a3_token_" in what for what in zero)
    share = (count - len(zero)) / (count - of_tokens)
    check(share >= LEAST_NON_ZERO, f"{share:.0%} of them give more than zeros" + "".join(f"\n    zero: {what}" for what in zero))
    return results


def metrics_named(client, found):
    """Every metric that a panel or rule names is one that the nodes have; says which are shown nowhere."""
    known = {re.sub(r"_(bucket|sum|count)$", "", name) for name in ask(client, "/api/v1/label/__name__/values")}
    texts = [target["expr"] for dashboard in found.values() for _, target in dashboards.queries(dashboard)]
    for path in glob.glob(os.path.join(RULES, "*.yml")):
        texts += [line for line in open(path) if not line.lstrip().startswith(("runbook_url", "#"))]
    named = {re.sub(r"_(bucket|sum|count)$", "", name) for text in texts for name in re.findall(r"(?<!:)\b(?:a3|process)_\w+(?!:)", text)}
    unknown = {name for name in named - known if f":{name}:" not in "".join(known)}
    check(not unknown, f"{len(named)} metrics are named, and exist {unknown or ''}".rstrip())
    shy = sorted(name for name in known - named if name.startswith("a3_"))
    say(f"      not on a dashboard: {', '.join(shy) or 'none'}")


def test_files():
    """The files of dashboards and rules, without nodes."""
    debian("prometheus", "promtool")
    files()


def panel_now(client: Client, cluster: Cluster, name: str, title: str) -> dict[str, float]:
    """Waits for two new scrapes of each node, and returns the values of a panel by legend."""
    began = now = time.time()
    for _ in range(2):
        now = moment_of(client, f'count(timestamp(up{{job="a3"}}) > {now}) == {len(cluster.nodes)}')

    dashboard = dashboards.load()[name]
    view = View(began - 60, now, instance(cluster.nodes[0]))
    # Rates cover the whole test, however slow the machine is.
    variables = panels.variables(client, dashboard, view) | {"__rate_interval": "10m"}
    (target,) = [target for panel, target in dashboards.queries(dashboard) if panel["title"] == title]
    series = panels.series(client, target, variables, view, is_instant=True)
    return {legend: float(value) for legend, [(_, value)] in series}


def test_meaning() -> None:
    """A listing is not shown as a write, and a dead peer has no round-trip time."""
    debian("prometheus", "promtool")
    with Cluster(rf=3) as cluster:
        client = Prometheus(cluster).client
        first, _, victim = cluster.nodes
        moment_of(client, 'sum(up{job="a3"}) == 3')

        a3(first, "ls")
        check(panel_now(client, cluster, "overview", "Latency of writes")["+Inf"] == 0, "a listing is not a write")

        first.put("key", b"value")
        check(panel_now(client, cluster, "overview", "Latency of writes")["+Inf"] > 0, "a put is a write")

        victim.kill()
        wait_until("only n2 has a round-trip time", lambda: set(panel_now(client, cluster, "node", "Round trips to peers")) == {"n2"}, 30)


def test_damage() -> None:
    """A damaged row counts once, although both a read and its repair find it."""
    debian("prometheus", "promtool")
    with filled_cluster(rf=3) as cluster:
        client = Prometheus(cluster).client
        bad, good, _ = cluster.nodes
        key = KEYS[0]

        damage(bad, EDIT, key)
        a3(good, "where", key)
        wait_until("the row is restored", lambda: row(bad, key) == row(good, key), 30)

        check(bad.metric("a3_store_damaged_rows_total") > 1, "the damaged row was read more than once")
        (count,) = panel_now(client, cluster, "healing", "Damaged rows").values()
        check(count == 1, f"the tile shows one damaged row (shown: {count:g})")


def test_live(options):
    debian("prometheus", "promtool")
    found = dashboards.load()
    local_targets()
    with Cluster(rf=2, ANTI_ENTROPY_INTERVAL="5s") as cluster:
        prometheus = Prometheus(cluster)
        client = prometheus.client
        moments, end = live_through(cluster, client)
        view = View(moments[0] + 4, end, instance(cluster.nodes[0]))
        recorded = alerts(client)
        for node in cluster.nodes:
            metrics = node.ask("GET", "/metrics")
            said = promtool("check", "metrics", stdin=metrics.body)
            check(metrics.ok and not said.strip(), f"promtool check metrics at {node.name} {said[:2000]}".rstrip())
        results = every_query(client, found, view)
        missing = [name for name in recorded if not ask(client, "/api/v1/query", query=name)["result"]]
        check(not missing, f"{len(recorded)} recording rules give data {missing or ''}".rstrip())
        metrics_named(client, found)
        foreign = ask(client, "/api/v1/query", query='{__name__=~"ALERTS|.+:.+", job!="a3"}')["result"]
        check(not foreign, f"no rule has a result for another job {foreign or ''}".rstrip())
        all_dead = kill_all(cluster, prometheus)
        moment_of(client, "job:a3_nodes_ready:sum == 0")
        tiles.check_all(client, found, [*map(instance, cluster.nodes)], tiles.Moments(*moments, all_dead))
        shown = panels.shown(client, found, view) if options.picture else {}
    if options.picture:
        note = "Drawn from real metrics, but not by Grafana. Three nodes are under load; one is killed twice, and loses its disk the second time."
        for name, dashboard in found.items():
            path = os.path.join(options.picture, f"dashboard-{name}.svg")
            with open(path, "w") as file:
                states = {title: rows for (of, title), rows in shown.items() if of == name}
                file.write(picture(dashboard, results[name], states, view.begin, end, note))
            say(f"  {path} ({os.path.getsize(path) / 1000:.0f} KB)")
