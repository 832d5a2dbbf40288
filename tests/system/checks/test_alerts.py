"""With real Prometheus beside a secured cluster, each incident raises the alert that names it, and its runbook ends it."""

import base64
import contextlib
import json
import pathlib
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any

from cluster import Client, Cluster, Node, check, create_token, debian, free_ports, has_all_features, note, program, run, wait_until
from panels import ask
from release import PREVIOUS, Release
from test_dashboards import Prometheus

HOUR_MS = 3600 * 1000
# The permission for a batch is checked later than that for other requests.
BATCH = json.dumps({"ops": [{"op": "put", "key": "orders/1", "value": "x"}]})


class Monitored:
    """A secured cluster of three nodes, and its Prometheus."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.nodes = cluster, cluster.nodes
        self.folder = pathlib.Path(cluster.folder)
        self.ca = str(cluster.start_for_load(is_secured=True))
        self.renew_scrape_token()
        self.prometheus = Prometheus(cluster, token_file=str(self.folder / "prometheus.token"), interval="5s")
        wait_until("Prometheus scrapes all nodes", lambda: self.query('sum(up{job="a3"}) == 3'), 30)

    def token(self, *arguments: str) -> str:
        return str(create_token(self.nodes[0], self.ca, *arguments))

    def renew_scrape_token(self) -> None:
        (self.folder / "prometheus.token").write_text(self.token("prometheus", "--metrics"))

    def a3(self, *arguments: str, token: str | None = None) -> subprocess.CompletedProcess[str]:
        env = self.nodes[0].environment(A3_HOST=self.nodes[0].url, CLUSTER_CA=self.ca)
        if token:
            del env["CLUSTER_CA"]
            env["A3_TOKEN"] = token
        return subprocess.run([program(), *arguments], env=env, capture_output=True, text=True, check=False)

    def query(self, query: str) -> list[Any]:
        return list(ask(self.prometheus.client, "/api/v1/query", query=query)["result"])

    def raises(self, alert: str, status: str, seconds: int = 30) -> None:
        """Waits for an alert, given as the labels of a selector, and for the same verdict in `a3 status`."""
        wait_until(f"{alert} fires", lambda: self.query(f'ALERTS{{alertstate="firing", {alert}}}'), seconds, every=1)
        wait_until(f"a3 status says: {status}", lambda: status in self.a3("status").stdout, 30, every=1)

    def recovers(self, seconds: int = 30) -> None:
        try:
            wait_until("all alerts end", lambda: not self.query('ALERTS{alertstate="firing"}'), seconds, every=1)
        finally:
            note(f"alerts: {[alert['metric'] for alert in self.query('ALERTS')]}")
        wait_until("a3 status has no warning", lambda: "warning" not in self.a3("status").stdout, 30, every=1)

    def has_fired(self, *names: str) -> None:
        found = self.query('count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))')
        fired = sorted(series["metric"]["alertname"] for series in found)
        check(fired == sorted(names), f"only these alerts have fired: {names} (found: {fired})")

    def restart_all(self, **settings: str) -> None:
        for node in self.nodes:
            node.settings.update(settings)
            self.cluster.restart(node, seconds=30)


@contextlib.contextmanager
def monitored(executable: str | None = None) -> Iterator[Monitored]:
    debian("prometheus", "promtool")
    with contextlib.closing(Cluster(rf=3, executable=executable)) as cluster:
        yield Monitored(cluster)


@contextlib.contextmanager
def application(node: Node, *tokens: str) -> Iterator[None]:
    """Writes with each token every other second."""
    stopped = threading.Event()

    def work() -> None:
        while not stopped.wait(2):
            for token in tokens:
                node.ask("POST", "/batch", BATCH, {"Authorization": f"Bearer {token}", "Content-Type": "application/json"})

    worker = threading.Thread(target=work)
    worker.start()
    try:
        yield
    finally:
        stopped.set()
        worker.join()


def claims_of(token: str) -> dict[str, Any]:
    return dict(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "==")))


def forged(token: str, **claims: str) -> str:
    header, _, signature = token.split(".")
    payload = base64.urlsafe_b64encode(json.dumps(claims_of(token) | claims).encode()).decode()
    return f"{header}.{payload.rstrip('=')}.{signature}"


def test_refused_tokens() -> None:
    """A revoked token and one without the permission raise alerts, and strangers do not."""
    with monitored() as site:
        shop, reader = site.token("shop", "--write", "orders/"), site.token("reader", "--read", "orders/")
        strangers = [forged(reader, sub=f"stranger-{n}", jti=f"{n:012x}") for n in range(10)]
        victim = forged(site.token("victim", "--admin"))
        site.a3("token", "revoke", "shop").check_returncode()

        with application(site.nodes[1], shop, reader, victim, "nonsense", *strangers):
            site.raises('alertname="A3TokenRefused", token="shop", cause="revoked"', "token shop is refused on n2: it was revoked", 180)
            site.raises('alertname="A3TokenRefused", token="reader", cause="not-allowed"', "token reader is refused on n2")
            check(len(site.query("ALERTS")) == 2, "strangers raise no alert")
            check(not site.query('{token=~"stranger.*|victim"}'), "strangers create no series")
            check(site.query('a3_token_refusals_total{token="shop"} > 10'), "the refusals are counted")

            status = site.a3("status", token=reader).stdout
            check("healthy" in status and "shop" not in status, "an application does not learn of other tokens")

        with application(site.nodes[1], site.token("shop", "--write", "orders/")):
            site.recovers(60)
        site.has_fired("A3TokenRefused")


def test_expiring_token() -> None:
    """Only a token that is in use raises an alert before it expires."""
    with monitored() as site:
        unused = site.token("unused", "--admin", "--ttl", "1s")
        site.token("idle", "--admin", "--ttl", "500s")
        with application(site.nodes[0], site.token("shop", "--write", "orders/", "--ttl", "500s")):
            site.raises('alertname="A3TokenExpires", token="shop"', "token shop is in use, and expires soon", 500)
            check(not site.query('ALERTS{token="idle"}'), "the idle token raises no alert")

        with application(site.nodes[0], site.token("shop", "--write", "orders/", "--ttl", "90d")):
            site.recovers(15)
        (row,) = [line for line in site.a3("token", "ls").stdout.splitlines() if claims_of(unused)["jti"] in line]
        check("nothing: expired" in row, f"an expired token is marked: {row}")


def test_token_of_prometheus() -> None:
    """Revoking the token of Prometheus raises one alert."""
    with monitored() as site:
        site.a3("token", "revoke", "prometheus").check_returncode()
        site.raises('alertname="A3ClusterSilent"', "token prometheus is refused on n1, n2, n3", 120)

        site.renew_scrape_token()
        site.recovers(60)
        site.has_fired("A3ClusterSilent")


def test_backups_after_a_rotation() -> None:
    """The backup job's token dies in a rotation of the CA, and its last backup becomes too old."""
    with monitored() as site:
        backups = site.folder / "backups"
        backup = ("backup", "--cluster", str(backups))
        refused = site.a3(*backup, token=site.token("reader", "--read", ""))
        check("admin permission" in refused.stderr and not backups.exists(), f"a reader is refused at once: {refused.stderr}")

        job = site.token("backup", "--admin")
        site.a3(*backup, token=job).check_returncode()

        old, new = site.ca, site.cluster.secure("new.pem")
        for name, files in (("first.pem", [old, new]), ("second.pem", [new, old]), ("third.pem", [new])):
            site.ca = str(site.folder / name)
            pathlib.Path(site.ca).write_text("".join(pathlib.Path(file).read_text() for file in files))
            if name == "third.pem":
                site.renew_scrape_token()
                Client.token = site.token("script", "--admin")
            site.restart_all(CLUSTER_CA=site.ca)

        (row,) = [line for line in site.a3("token", "ls").stdout.splitlines() if claims_of(job)["jti"] in line]
        check("nothing: retired-ca" in row, f"the dead token is marked: {row}")
        check("no longer trusted" in site.a3(*backup, token=job).stderr, "the job's error names the cause")
        site.has_fired()

        age_last_backup(site, 27 * HOUR_MS)
        with application(site.nodes[0], job):
            site.raises('alertname="A3TokenRefused", token="backup", cause="retired-ca"', "its CA is no longer in CLUSTER_CA", 180)
        site.raises('alertname="A3BackupOverdue"', "the last backup of the cluster is more than 26 hours old", 330)
        site.a3(*backup, token=site.token("backup", "--admin")).check_returncode()
        site.recovers()

        age_last_backup(site, 27 * HOUR_MS)
        wait_until("the backup is overdue again", lambda: site.query('ALERTS{alertname="A3BackupOverdue"}'), 30)
        check(site.nodes[2].ask("DELETE", "/cluster/last-backup").status == 204, "no more backups are expected")
        wait_until("no backup is overdue", lambda: not site.query('ALERTS{alertname="A3BackupOverdue"}'), 30)
        site.recovers()


def age_last_backup(site: Monitored, age_ms: int) -> None:
    """Backdates the note on the last node, from which the others must learn it."""
    node = site.nodes[-1]
    node.stop()
    path = pathlib.Path(node.data, "identity")
    identity = json.loads(path.read_text())
    identity["last_backup"] = {"version": identity["last_backup"]["version"] + 1, "finished_ms": int(time.time() * 1000) - age_ms}
    path.write_text(json.dumps(identity))
    node.start().wait_ready()


def test_crashes() -> None:
    """A node that comes back quickly after each crash raises an alert."""
    with monitored() as site:
        node = site.nodes[1]
        for _ in range(3):
            node.kill()
            node.start().wait_ready()
        site.raises('alertname="A3NodeCrashing"', "n2 crashed at least three times")

        site.cluster.restart(node)
        site.recovers(150)
        site.has_fired("A3NodeCrashing")


def test_unmounted_volume() -> None:
    """A node that starts on an empty directory replaces itself, which counts as a lost disk."""
    with monitored() as site:
        node = site.nodes[2]
        node.stop()
        shutil.move(node.data, site.folder / "volume")
        node.start().wait_ready(180)
        site.raises('alertname="A3DiskLost", cause="empty-directory"', "n3 started with an empty data directory")

        node.stop()
        pathlib.Path(node.data, "a3.db").unlink()
        node.start().wait_ready()
        site.raises('alertname="A3DatabaseSetAside"', "the database on n3 was missing or damaged")

        site.cluster.restart(node)
        site.recovers()


def test_lost_disk_without_seeds(tmp_path: pathlib.Path) -> None:
    """A node that has lost its disk and knows no other forms its own cluster. A secured one would refuse Prometheus instead."""
    debian("prometheus", "promtool")
    with Cluster(rf=3) as cluster:
        node, other, _ = cluster.nodes
        prometheus = Prometheus(cluster, interval="5s")

        def firing() -> list[tuple[str, str]]:
            found = ask(prometheus.client, "/api/v1/query", query='ALERTS{alertstate="firing"}')["result"]
            return [(alert["metric"]["alertname"], alert["metric"].get("instance")) for alert in found]

        check(node.put("old", b"1", consistency="all").ok, "a key is stored")
        node.stop()
        shutil.move(node.data, tmp_path / "volume")
        node.start(SEEDS="", CLUSTER_SIZE="1", REPLICATION_FACTOR="1").wait_ready()
        check(node.get("old").status == 404 and node.put("new", b"2").ok, "the node serves an empty cluster")

        wait_until("the alert fires", lambda: ("A3NodeAlone", f"127.0.0.1:{node.http}") in firing(), 120, every=1)
        status = subprocess.run([program(), "status", "--host", other.url], capture_output=True, text=True, check=False)
        check("leads to another cluster" in status.stdout, f"a3 status agrees on the other nodes: {status.stdout}")

        stray = str(tmp_path / "stray.ndjson")
        run(program(), "export", stray, "--host", node.url)
        node.stop()
        shutil.move(node.data, tmp_path / "aside")
        shutil.move(tmp_path / "volume", node.data)
        node.start()
        cluster.wait_ready()
        run(program(), "import", stray, "--if-absent", "--host", node.url)
        check((node.get("old").body, other.get("new").body) == (b"1", b"2"), "the runbook keeps the keys of both clusters")
        wait_until("all alerts end", lambda: not firing(), 60, every=1)


def test_settings() -> None:
    """Each setting that weakens a promise raises an alert for its node alone."""
    with monitored() as site:
        node = site.nodes[1]
        node.stop()
        node.start(HTTP_INSECURE="true", MESH_INSECURE="true", DURABILITY="normal", DEFAULT_TTL="cache/=1h").wait_ready()
        for cause, status in {
            "http-insecure": "HTTP_INSECURE lets clients use n2",
            "mesh-insecure": "MESH_INSECURE lets nodes without the CA connect to n2",
            "durability-normal": "DURABILITY=normal lets n2",
            "prefix-rules-differ": "differ between n2 and other members",
        }.items():
            site.raises(f'alertname="A3SettingUnsafe", cause="{cause}", instance="127.0.0.1:{node.http}"', status, 330)
        check(len(site.query("ALERTS")) == 4, "the other nodes raise no alert")

        site.cluster.restart(node)
        site.recovers()


def start_newcomer(site: Monitored) -> Node:
    """Starts n4. Prometheus does not scrape it, so `A3NodeMissing` fires a minute later."""
    http, grpc = free_ports(2)
    node = Node(4, http, grpc, site.cluster.folder, site.nodes[0].settings)
    site.nodes.append(node)
    node.start()
    return node


def test_stalled_join() -> None:
    """A join that waits for a dead member shows its outstanding slots, and raises an alert."""
    with monitored() as site:
        dead = site.nodes[2]
        dead.kill()
        start_newcomer(site)
        site.raises('alertname="A3ChangeStalled"', "the topology change has made no progress", 270)
        check(site.query("max(a3_change_slots_pending) > 0 and max(a3_change_age_seconds) > 170"), "its progress and age are exported")

        dead.start().wait_ready()
        wait_until("the alert ends", lambda: not site.query('ALERTS{alertname="A3ChangeStalled"}'), 60)
        wait_until("no slots are outstanding", lambda: site.query("max(a3_change_slots_pending) == 0"), 60)


def test_routine(tmp_path: pathlib.Path) -> None:
    """An upgrade, rolling restarts, a rotation of tokens, a backup and a join raise no alert."""
    with monitored(Release(PREVIOUS, tmp_path).program) as site:
        old = site.token("shop", "--write", "orders/", "--ttl", "90d")
        with application(site.nodes[0], old):
            backup = site.a3("backup", "--cluster", str(tmp_path / "backups"))
            check(backup.returncode == 0 and "could not be told" in backup.stderr, f"old nodes can be backed up: {backup.stderr}")

            for node in site.nodes:
                node.executable = program()
            for _ in range(4):
                site.restart_all()
            wait_until("the upgrade is complete", lambda: all(map(has_all_features, site.nodes)), 60)

            new = site.token("shop", "--write", "orders/", "--ttl", "90d")
            site.a3("token", "revoke", claims_of(old)["jti"]).check_returncode()
            wait_until("the old token is refused for a while", lambda: site.query('a3_token_refusals_total{token="shop"} > 5'), 60)

        with application(site.nodes[0], new):
            site.a3("backup", "--cluster", str(tmp_path / "backups")).check_returncode()
            wait_until("a minute passes", lambda: site.query("min(a3_cluster_backup_age_seconds) > 70"), 120, every=1)

            start_newcomer(site).wait_ready()
            wait_until("the join ends", lambda: site.nodes[0].ask("GET", "/cluster/change").status == 404, 50)
            site.has_fired()
        check("warning" not in site.a3("status").stdout, "a3 status agrees")
