"""Lints the Helm chart, renders it with several values, and tests its alerts with promtool.

Installs Helm from conda-forge. The check `kubernetes` tests the chart on a real cluster.
"""

import base64
import json
import os
import pathlib
import re
import subprocess
import tempfile
from typing import Any

from cluster import ROOT, Failed, check, conda, debian, program, python_with, run

CHART = os.path.join(ROOT, "packaging", "helm")
EVERYTHING = (
    "backup.claim=b,monitoring.secret=s,monitoring.job=shop,"
    "monitoring.serviceMonitor=true,monitoring.alerts=true,monitoring.dashboards=true"
)
REFUSED = {
    "image=": "set image",
    "replicas=2": "replicas",
    "copies=4": "at least copies",
    "replicaCount=5": "replicaCount",
    "settings.SEEDS=a:1": "the chart sets it",
    "monitoring.serviceMonitor=true": "monitoring.secret",
}
TO_JSON = "import json, sys, yaml; json.dump([one for one in yaml.safe_load_all(sys.stdin) if one], sys.stdout)"


def helm(verb: str, values: str, chart: str = CHART) -> subprocess.CompletedProcess[str]:
    command = [os.path.join(conda("kubernetes-helm"), "helm"), *verb.split(), chart, "--set", "image=a3-store", "--set", values]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def rendered(values: str, chart: str = CHART, release: str = "a3") -> dict[str, Any]:
    """Returns the objects of a Helm release, keyed by kind and name."""
    done = helm(f"template {release}", values, chart)
    if done.returncode:
        raise Failed(f"helm template with {values}: {done.stderr}")
    text = subprocess.check_output([python_with("yaml", "pyyaml==6.*"), "-c", TO_JSON], input=done.stdout, text=True)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in json.loads(text)}


def settings_are_valid(objects: dict[str, Any], folder: pathlib.Path) -> None:
    """Checks that the binary accepts a pod's environment variables and the CA that the chart generates."""
    variables = objects["StatefulSet/a3"]["spec"]["template"]["spec"]["containers"][0]["env"]
    env = {one["name"]: one["value"] for one in variables if "value" in one} | objects["ConfigMap/a3-size"]["data"]
    shown = json.loads(run(program(), "config", "-o", "json", env={**env, "NODE_NUM": "1", "ADVERTISE_ADDR": "10.0.0.1"}))
    check(set(env) <= {row["name"] for row in shown}, "the pod's environment variables form a valid configuration")
    (folder / "cluster.pem").write_bytes(base64.b64decode(objects["Secret/a3-ca"]["data"]["cluster.pem"]))
    check(
        "BEGIN CERTIFICATE" in run(program(), "ca", "cert", str(folder / "cluster.pem")),
        "the key that the chart generates is a valid CA",
    )


def alerts_load(rules: dict[str, Any], folder: pathlib.Path) -> None:
    debian("prometheus", "promtool")
    (folder / "all.json").write_text(json.dumps(rules))
    run("promtool", "check", "rules", "all.json", cwd=folder)
    check(
        'job=\\"a3\\"' not in json.dumps(rules) and "A3NodeDown" in json.dumps(rules),
        "the alert rules from grafana/ use the release's job label",
    )

    weekly = rendered(f"{EVERYTHING},backup.overdueHours=170")["PrometheusRule/a3"]["spec"]
    for spec, hours in ((rules, 26), (weekly, 170)):
        (rule,) = [rule for group in spec["groups"] for rule in group["rules"] if rule.get("alert") == "A3BackupOverdue"]
        check(rule["expr"].endswith(f"> {hours} * 3600"), f"A3BackupOverdue exists once, and fires after {hours} hours")


def test_chart() -> None:
    for values in ("secured=true", "secured=false,backup.claim=b", "caSecret=mine", EVERYTHING):
        done = helm("lint --strict", values)
        check(done.returncode == 0, f"helm lint with {values} {done.stdout if done.returncode else ''}".rstrip())
    for values, reason in REFUSED.items():
        done = helm("template a3", values)
        check(done.returncode != 0 and reason in done.stderr, f"{values} is refused")
    check(rendered("replicas=3")["StatefulSet/a3"]["spec"]["template"] == rendered("replicas=5")["StatefulSet/a3"]["spec"]["template"],
          "scaling leaves the pod template unchanged")
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        run(os.path.join(conda("kubernetes-helm"), "helm"), "package", CHART, "--destination", name)
        objects = rendered(EVERYTHING, str(next(folder.glob("*.tgz"))))
        packaged = {file: text for key, one in objects.items() if "dashboard" in key for file, text in one["data"].items()}
        originals = {f"a3-{file.name}": file.read_text() for file in pathlib.Path(ROOT, "grafana", "dashboards").iterdir()}
        check(packaged == originals, f"the packaged chart contains the {len(originals)} dashboards from grafana/")
        settings_are_valid(objects, folder)
        alerts_load(objects["PrometheusRule/a3"]["spec"], folder)


def test_probe() -> None:
    """The readiness probe requires a majority by default, even with values from a release that predates the option."""
    majority_headers = [{"name": "A3-Majority", "value": "true"}]
    for value, headers in (("true", majority_headers), ("null", majority_headers), ("false", None)):
        pod = rendered(f"service.needsMajority={value}")["StatefulSet/a3"]["spec"]["template"]["spec"]
        probe = pod["containers"][0]["readinessProbe"]["httpGet"]
        check((probe["path"], probe.get("httpHeaders")) == ("/readyz", headers), f"the probe is correct with needsMajority={value}")


def test_releases(tmp_path: pathlib.Path) -> None:
    """Releases with the same job neither raise nor hide each other's alerts."""
    # How many of each release's three pods have an address.
    releases = {("shop", "a3"): 3, ("test", "a3"): 2, ("shop", "cache"): 0}
    groups, series = [], []
    for (namespace, name), pods in releases.items():
        release_labels = f'job="shop", namespace="{namespace}", service="{name}-nodes"'
        objects = rendered(EVERYTHING + ",backup.claim=", release=f"{name} --namespace {namespace}")
        rules = [rule for group in objects[f"PrometheusRule/{name}"]["spec"]["groups"] for rule in group["rules"]]
        selectors = [found for rule in rules for found in re.findall(r"\b(?:a3_|process_|up\b)[\w:]*(?:\{.*?\})?", rule["expr"])]
        unscoped = [selector for selector in selectors if release_labels not in selector]
        check(len(selectors) >= len(rules) and not unscoped, f"each selector is scoped to {namespace}/{name} {unscoped or ''}".rstrip())
        groups.append({"name": f"{namespace}/{name}", "rules": rules})
        for pod in range(pods):
            labels = f'{release_labels}, instance="{name}-{pod}"'
            values = {f"{metric}{{{labels}}}": 1 for metric in ("up", "a3_node_ready")}
            values |= {f'a3_mesh_peer_connected{{{labels}, peer="n{peer + 1}"}}': int(peer < pods) for peer in range(3) if peer != pod}
            series += [{"series": one, "values": f"{value}x10"} for one, value in values.items()]
    alerts = [
        {"labels": f'{{alertname="{alert}", severity="critical", namespace="{namespace}", service="{name}-nodes"}}', "value": 1}
        for alert, namespace, name in (("A3NodeMissing", "test", "a3"), ("A3ClusterSilent", "shop", "cache"))
    ]
    query = {"expr": 'count without (job, alertstate) (ALERTS{alertstate="firing"})', "eval_time": "9m", "exp_samples": alerts}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (tmp_path / "rules.json").write_text(json.dumps({"groups": groups}))
    (tmp_path / "tests.json").write_text(json.dumps({"rule_files": ["rules.json"], "tests": [test]}))
    debian("prometheus", "promtool")
    run("promtool", "test", "rules", "tests.json", cwd=tmp_path)
