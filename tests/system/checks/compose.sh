#!/usr/bin/env bash
# Tests the image and compose.yaml with the commands of docs/operations/install.md.
# The script builds the image and runs it standalone with no settings. Then it starts all services
# and writes a value through one node. It kills that container, reads the value from another node,
# and restarts the container. Once the cluster is healthy and in sync, the script removes
# everything.
# If the Grafana image is unavailable, all other steps still run, and the exit code is 77.
# Needs Docker. As root, the script installs Debian's docker.io and docker-compose, and starts an
# engine if none is running.
# BASE_IMAGES names a command that builds the base images if no image registry is reachable.
set -euo pipefail
cd "$(dirname "$0")/../../.."
project=a3check$$
engine=""
alone=""
work=$(mktemp -d)

say() { printf '%s\n' "$*"; }
fail() { say "FAILED: $*"; exit 1; }

install() {
  command -v "$2" >/dev/null && return
  say "Installing $1 (Debian)"
  export DEBIAN_FRONTEND=noninteractive
  apt-get -o DPkg::Lock::Timeout=300 install -y --no-install-recommends "$1" >/dev/null 2>&1 ||
    { apt-get update >/dev/null && apt-get -o DPkg::Lock::Timeout=300 install -y --no-install-recommends "$1" >/dev/null; }
}
if docker compose version >/dev/null 2>&1; then compose() { command docker compose -p "$project" "$@"; }
else
  install docker-compose docker-compose
  compose() { docker-compose -p "$project" "$@"; }
fi

finish() {
  code=$?
  if [ $code -ne 0 ]; then compose logs --tail=20 node1 node2 node3 2>/dev/null | tail -n 80 || true; fi
  [ -z "$alone" ] || { docker rm -f "$alone" && docker volume rm a3; } >/dev/null 2>&1 || true
  compose down --volumes --timeout 5 >/dev/null 2>&1 || true
  if [ -n "$engine" ]; then kill "$engine" 2>/dev/null && wait "$engine" 2>/dev/null || true; fi
  rm -rf "$work"
  exit $code
}
trap finish EXIT

# Waits until the command succeeds, for at most $1 seconds.
within() {
  local deadline=$((SECONDS + $1)); shift
  until "$@" >/dev/null 2>&1; do [ $SECONDS -lt $deadline ] || return 1; sleep 0.5; done
}

install docker.io docker
if ! docker info >/dev/null 2>&1; then
  install docker.io dockerd
  say "Starting a Docker engine"
  dockerd ${DOCKER_HOST:+--host "$DOCKER_HOST"} >"$work/dockerd.log" 2>&1 &
  engine=$!
  within 60 docker info || { tail -n 20 "$work/dockerd.log"; fail "the Docker engine does not start"; }
fi
prometheus=$(sed -n 's/^ *image: *\(prom\/.*\)/\1/p' compose.yaml)
grafana_image=$(sed -n 's/^ *image: *\(grafana\/.*\)/\1/p' compose.yaml)
for image in rust:1-bookworm debian:bookworm-slim "$prometheus"; do
  docker image inspect "$image" >/dev/null 2>&1 && continue
  say "Getting $image"
  docker pull -q "$image" >/dev/null 2>&1 && continue
  [ -n "${BASE_IMAGES:-}" ] || fail "$image cannot be pulled; set BASE_IMAGES to a command that builds the base images"
  "$BASE_IMAGES" >/dev/null 2>&1
  # The command need not know which version compose.yaml specifies.
  docker image inspect "$image" >/dev/null 2>&1 || docker tag "${image%:*}:latest" "$image" 2>/dev/null ||
    fail "BASE_IMAGES did not build $image"
done

# Without a version field, docker-compose 1.29 follows the Compose Specification, just as
# v2 does.
if grep -q '^version:' compose.yaml; then fail "compose.yaml has a version field"; fi
compose config -q || fail "compose.yaml does not parse"
say "  ok  $(compose version 2>/dev/null | head -n 1) reads compose.yaml according to the Compose Specification"
grafana=""
if docker image inspect "$grafana_image" >/dev/null 2>&1 || timeout 120 docker pull -q "$grafana_image" >/dev/null 2>&1; then
  grafana=grafana
else
  say "  --  Grafana is skipped because its image is unavailable"
  printf 'services:\n  grafana:\n    image: debian:bookworm-slim\n    entrypoint: [sleep, infinity]\n' >"$work/no-grafana.yaml"
  export COMPOSE_FILE="compose.yaml:$work/no-grafana.yaml"
fi

# Runs the example on the installation page that starts with $1.
type_example() { eval "$(python3 tests/system/shared/pages.py docs/operations/install.md "$1")"; }
# Wraps docker for the examples, because a build may need to reach a package cache on the host.
docker() {
  case $1 in
    build) command docker build --network host "${@:2}" ;;
    compose) compose "${@:2}" ;;
    *) command docker "$@" ;;
  esac
}

say "Building the image"
type_example "docker build" >"$work/build.log" 2>&1 || { tail -n 40 "$work/build.log"; fail "docker build"; }
say "  ok  the image size is $(docker image inspect -f '{{.Size}}' a3-store | awk '{printf "%.0f MB", $1 / 1e6}')," \
  "of which $(docker run --rm --entrypoint stat a3-store -c %s /usr/local/bin/a3 | awk '{printf "%.1f MB", $1 / 1e6}') is the a3 binary"
user=$(docker run --rm --entrypoint id a3-store -un)
[ "$user" = a3 ] || fail "the image runs as $user"
say "  ok  the container runs as $user"

# Sends a request to a published port. It uses Python, because curl may be missing.
ask() {
  python3 - "$@" <<'PY'
import sys, urllib.error, urllib.request
method, url, body = (sys.argv[1:] + [None])[:3]
request = urllib.request.Request(url, body.encode() if body is not None else None, method=method)
try:
    with urllib.request.urlopen(request, timeout=5) as reply:
        print(reply.read().decode())
except (urllib.error.URLError, OSError) as problem:
    reason = problem.read().decode() if hasattr(problem, "read") else problem
    sys.exit(f"{method} {url}: {problem} {reason}")
PY
}
# Prints a part of the JSON at a URL. The part is a Python expression, in which `it` is the document.
part() { ask GET "$1" | python3 -c 'import json, sys; print(eval(sys.argv[1], {"it": json.load(sys.stdin)}))' "$2"; }

say "The image without settings refuses to serve"
code=0
timeout 60 docker run --rm a3-store >"$work/refused.log" 2>&1 || code=$?
[ "$code" = 78 ] || fail "it exits with code $code"
grep -q HTTP_OPEN "$work/refused.log" || fail "the error does not name HTTP_OPEN"

say "Running the image standalone"
! docker volume inspect a3 >/dev/null 2>&1 || fail "the volume a3 exists, and the example would use it"
type_example "docker run" >"$work/alone.log" 2>&1 &
runs_alone() { alone=$(docker ps -q --filter volume=a3) && [ -n "$alone" ]; }
within 20 runs_alone || { cat "$work/alone.log"; fail "docker run"; }
alone_is_healthy() { [ "$(docker inspect -f '{{.State.Health.Status}}' "$alone")" = healthy ]; }
within 60 alone_is_healthy || { docker logs --tail 20 "$alone"; fail "the container does not become healthy"; }
ask PUT http://localhost:8001/kv/alone yes >/dev/null || fail "PUT at the published port"
[ "$(ask GET http://localhost:8001/kv/alone)" = yes ] || fail "GET at the published port"
mesh=$(docker exec "$alone" cat /proc/net/tcp | awk '$4 == "0A" && $2 ~ /:C383$/ { print $2 }')
[ "$mesh" = 0100007F:C383 ] || fail "the mesh listens on $mesh instead of loopback only"
docker rm -f "$alone" >/dev/null
docker volume rm a3 >/dev/null
alone=""
say "  ok  the node serves requests on the published port, and its mesh listens only on loopback"

say "Starting all services"
type_example "docker compose up" >"$work/up.log" 2>&1 &
has_started() { [ -n "$(compose ps -q node3 2>/dev/null)" ]; }
within 120 has_started || { tail -n 40 "$work/up.log"; fail "docker compose up"; }
health() { docker inspect -f '{{.State.Health.Status}}' "$(compose ps -a -q "$1")"; }
healthy() { [ "$(health "$1")" = healthy ]; }
for node in node1 node2 node3; do within 60 healthy "$node" || fail "$node is $(health "$node")"; done
say "  ok  all three nodes are healthy"

keys=$(seq 1 20)
for i in $keys; do ask PUT "http://127.0.0.1:8001/kv/compose/$i" "value $i" >/dev/null || fail "PUT at node1"; done
say "  ok  20 values written through node1"
status() { compose exec -T "$1" a3 status --host "http://127.0.0.1:800${1#node}" >"$work/status" 2>&1; }
status node2 || { cat "$work/status"; fail "a3 status at node2"; }
docker kill "$(compose ps -a -q node1)" >/dev/null
say "  node1 is killed"
for i in $keys; do
  got=$(ask GET "http://127.0.0.1:8003/kv/compose/$i") || fail "GET at node3"
  [ "$got" = "value $i" ] || fail "compose/$i reads '$got' at node3"
  ask PUT "http://127.0.0.1:8002/kv/compose/$i" "again $i" >/dev/null || fail "PUT at node2"
done
say "  ok  all values were read through node3 and overwritten through node2"
gone() { ! status node2 && grep -q 'n1 is down' "$work/status"; }
within 20 gone || { cat "$work/status"; fail "a3 status at node2 does not say that n1 is down"; }
say "  ok  a3 status says that n1 is down, and exits with a nonzero code"
compose start node1 >/dev/null 2>&1
within 60 healthy node1 || fail "node1 is $(health node1)"
drained() { for p in 8001 8002 8003; do [ "$(part "http://127.0.0.1:$p/hints" 'it["pending"]')" = 0 ] || return 1; done; }
within 20 drained || fail "hints do not drain"
for i in $keys; do
  got=$(ask GET "http://127.0.0.1:8001/kv/compose/$i") || fail "GET at node1"
  [ "$got" = "again $i" ] || fail "compose/$i reads '$got' at node1"
done
within 60 status node2 || { cat "$work/status"; fail "a3 status at node2"; }
equal() { [ "$(part http://127.0.0.1:8001/cluster/convergence 'it["status"]')" = equal ]; }
ask POST http://127.0.0.1:8001/repair '{}' >/dev/null || fail "POST /repair"
within 60 equal || { ask GET http://127.0.0.1:8001/cluster/convergence; fail "the copies do not agree"; }
say "  ok  node1 is healthy again and serves the writes it missed; all hints are delivered, and all replicas agree"

up() { [ "$(part "http://127.0.0.1:9090/api/v1/query?query=sum(a3_node_ready)" 'it["data"]["result"][0]["value"][1]')" = 3 ]; }
within 40 up || fail "Prometheus does not see three ready nodes"
alerts=$(part http://127.0.0.1:9090/api/v1/rules '[rule["name"] for group in it["data"]["groups"] for rule in group["rules"]]')
[[ $alerts == *"'A3NodeDown'"* ]] || fail "Prometheus has not loaded the alerts"
say "  ok  Prometheus sees three ready nodes and has loaded the alerts"
if [ -n "$grafana" ]; then
  boards() { [ "$(part 'http://127.0.0.1:3000/api/search?type=dash-db' 'len(it)')" -ge 3 ]; }
  within 90 boards || fail "Grafana does not list three dashboards"
  say "  ok  Grafana has its dashboards"
fi
begin=$SECONDS
compose stop >/dev/null 2>&1
for node in node1 node2 node3; do
  code=$(docker inspect -f '{{.State.ExitCode}}' "$(compose ps -a -q "$node")")
  [ "$code" = 0 ] || fail "$node exited with code $code when stopped"
done
say "  ok  all three nodes stop cleanly in $((SECONDS - begin)) s"

say "Securing the same cluster"
export COMPOSE_FILE="${COMPOSE_FILE:-compose.yaml}:compose.secure.yaml"
# Omit -f so that the Grafana stub in COMPOSE_FILE still applies.
compose up --detach >"$work/up.log" 2>&1 || { tail -n 40 "$work/up.log"; fail "docker compose up"; }
for node in node1 node2 node3; do within 60 healthy "$node" || fail "$node is $(health "$node")"; done
install curl curl
compose exec -T node1 a3 ca cert >"$work/ca.pem"
token=$(compose exec -T node1 a3 token create me --admin --ttl 1d) || fail "a3 token create"
get() { curl --silent --cacert "$work/ca.pem" "$@"; }
got=$(get -H "Authorization: Bearer $token" https://localhost:8002/kv/compose/1)
[ "$got" = "again 1" ] || fail "compose/1 reads '$got' over HTTPS"
[[ $(get https://localhost:8002/kv/compose/1) == *needs-token* ]] || fail "a request without a token is not refused"
say "  ok  the nodes keep their data and require a token over HTTPS"
since=$(date +%s)
scraped() {
  local query="count(timestamp(a3_node_ready)>$since)"
  [ "$(part "http://127.0.0.1:9090/api/v1/query?query=$query" 'it["data"]["result"][0]["value"][1]')" = 3 ]
}
within 60 scraped || fail "Prometheus does not scrape the secured nodes"
say "  ok  Prometheus scrapes all three nodes with its token"
[ -n "$grafana" ] || exit 77
