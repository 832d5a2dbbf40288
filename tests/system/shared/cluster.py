"""Nodes for the checks: build, start, ask, stop. Python's standard library alone.

Everything a script starts it ends again, by process id: on success, on failure and on Ctrl-C. Nodes listen on loopback
only, on ports that no other script has, and keep their data and logs in a temporary directory.
"""

import atexit
import contextlib
import ctypes
import fcntl
import glob
import http.client
import json
import os
import random
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.parse

ROOT = os.path.abspath(os.path.join(__file__, "..", "..", "..", ".."))
# The folder for everything that the scripts install or write: virtual environments, npm packages,
# screenshots, tables.
WORK = os.path.join(ROOT, "target", "scripts")
# Settings that are removed from the environment, so that a developer's own settings do not affect
# the nodes.
SETTINGS = (
    "NODE_NUM HTTP_PORT GRPC_PORT GOSSIP_PORT BIND_ADDR HTTP_BIND_ADDR HTTP_OPEN ADVERTISE_ADDR MESH_INSECURE CLUSTER_CA SEEDS "
    "REPLICATION_FACTOR CLUSTER_SIZE DATA_DIR DEBUG_LOG DURABILITY ANTI_ENTROPY_INTERVAL GOSSIP_INTERVAL GC_GRACE HINT_WINDOW "
    "CACHE_BYTES_MAX HINT_BYTES_MAX VALUE_BYTES_MAX CLOCK_SKEW_MAX REQUEST_TIMEOUT CORS_ORIGINS HTTP_HOSTS ZONE WEIGHT LOG_FILTER LOG_FORMAT RUST_LOG "
    "HTTP_INSECURE TLS_CERT TLS_KEY A3_TOKEN REJOIN DRAIN_TIME FEATURE_LEVEL_MAX MEMORY_BYTES_MAX"
).split()


class Failed(Exception):
    """A check that does not hold; its text says which."""


class Skipped(unittest.SkipTest):
    """A check that this machine cannot run; its text says why."""


def say(text=""):
    print(text, flush=True)


def note(text: str) -> None:
    """A line of the report that asserts nothing."""
    say(f"      {text}")


def check(holds, text):
    """One line of the report; what does not hold ends the case."""
    if not holds:
        raise Failed(text)
    say(f"  ok  {text}")


def aim(is_met: bool, text: str) -> None:
    """Reports a duration or a rate. A miss fails nothing, because a busy machine can cause it."""
    note(f"{text} (aim {'met' if is_met else 'MISSED'})")


def wait_until(what, condition, seconds, every=0.05):
    """Polls until the condition is true and returns its value. The last look begins after the deadline, as one may take long."""
    deadline = time.monotonic() + seconds
    while True:
        is_last = time.monotonic() > deadline
        value = condition()
        if value:
            return value
        if is_last:
            raise Failed(f"{what}: not within {seconds:g} s")
        time.sleep(every)


# --- what the scripts need installed ---------------------------------------------------------------------------------


def run(*command, **options):
    """Runs a command to its end, its output shown only when it fails."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options
    )
    if done.returncode != 0:
        raise Failed(f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout[-4000:]}")
    return done.stdout


def download(*command, **options):
    """Runs a command that downloads, and twice again where it fails: package servers are slow or away now and then."""
    for pause in (5, 30):
        try:
            return run(*command, **options)
        except Failed as problem:
            say(f"Again in {pause} s, because {problem}")
        time.sleep(pause)
    return run(*command, **options)


@contextlib.contextmanager
def locked(name):
    """Holds a lock of this checkout, because cases run in parallel and share what is under target/."""
    os.makedirs(os.path.join(WORK, "locks"), exist_ok=True)
    with open(os.path.join(WORK, "locks", name), "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def system_packages(change=False):
    """Holds the Debian packages of this machine as they are, or to change them. Other scripts may run at the same time.

    apt waits for dpkg, but not for another `apt-get update`. And a command exists before its package is set up.
    """
    # TMPDIR differs from case to case.
    with open(f"/tmp/a3-system-packages-{os.geteuid()}", "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX if change else fcntl.LOCK_SH)
        yield


def debian(package, provides):
    """Installs a Debian package where the file or command it provides is missing."""

    def is_there():
        return os.path.exists(provides) or shutil.which(provides)

    with system_packages():
        if is_there():
            return
    if os.geteuid() != 0:
        raise Failed(f"{provides} is missing: install Debian's package {package}, or run this as root")
    with system_packages(change=True):
        if is_there():  # Another script has installed it meanwhile.
            return
        say(f"Installing {package} (Debian)")
        quiet = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
        install = ("apt-get", "-o", "DPkg::Lock::Timeout=300", "install", "-y", "--no-install-recommends", package)
        try:
            run(*install, env=quiet)
        except Failed:  # The package lists of a new machine are empty or old.
            download("apt-get", "update", env=quiet)
            download(*install, env=quiet)


@locked("debian")
def unpacked(package, command):
    """The path of a command of a Debian package. Where it is missing, the package and what it needs are unpacked and not
    installed, so no service starts."""
    home = os.path.join(WORK, "debian")
    path = os.path.join(home, "bin", command)
    if shutil.which(command) or os.path.exists(path):
        return shutil.which(command) or path
    say(f"Unpacking {package} (Debian) into target/")
    os.makedirs(os.path.join(home, "bin"), exist_ok=True)
    plan = ("apt-get", "--simulate", "--no-install-recommends", "install", package)
    with tempfile.TemporaryDirectory(dir=home) as folder:
        def fetch(how):
            missing = [line.split()[1] for line in run(*plan).splitlines() if line.startswith("Inst ")]
            how("apt-get", "-o", "APT::Sandbox::User=root", "download", *missing, cwd=folder)

        with system_packages(change=True):
            try:
                fetch(run)
            except Failed:  # The package lists of a new machine are empty or old.
                download("apt-get", "update")
                fetch(download)
        for name in os.listdir(folder):
            run("dpkg", "-x", os.path.join(folder, name), home)
    libraries = ":".join(glob.glob(os.path.join(home, "usr", "lib", "*-linux-gnu")))
    real = next(filter(os.path.exists, (os.path.join(home, "usr", part, command) for part in ("bin", "sbin"))))
    with open(path, "w") as script:
        script.write(f'#!/bin/sh\nexec env LD_LIBRARY_PATH={libraries} {real} "$@"\n')
    os.chmod(path, 0o755)
    return path


def python_with(name, *packages):
    """The Python of a virtual environment under target/ that has these packages of PyPI."""
    home = os.path.join(WORK, "python-" + name)
    python, stamp = os.path.join(home, "bin", "python"), os.path.join(home, "installed")
    wanted = " ".join(packages)
    with locked("python-" + name):
        if not os.path.exists(stamp) or open(stamp).read() != wanted:
            say(f"Installing {wanted} (PyPI) into target/")
            shutil.rmtree(home, ignore_errors=True)
            try:
                run(sys.executable, "-m", "venv", home)
            except Failed:  # Debian has venv in a separate package.
                debian("python3-venv", "/usr/share/doc/python3-venv")
                run(sys.executable, "-m", "venv", home)
            download(python, "-m", "pip", "install", "--quiet", *packages)
            open(stamp, "w").write(wanted)
    return python


def npm_with(name, *packages):
    """The folder of npm packages under target/ that has these; their install scripts do not run."""
    debian("nodejs", "node")
    debian("npm", "npm")
    home = os.path.join(WORK, "npm-" + name)
    stamp = os.path.join(home, "installed")
    wanted = " ".join(packages)
    with locked("npm-" + name):
        if not os.path.exists(stamp) or open(stamp).read() != wanted:
            say(f"Installing {wanted} (npm) into target/")
            shutil.rmtree(home, ignore_errors=True)
            os.makedirs(home)
            download("npm", "install", "--prefix", home, "--ignore-scripts", "--no-audit", "--no-fund", "--no-save", *packages)
            open(stamp, "w").write(wanted)
    return home


def conda(package: str, *more: str) -> str:
    """The folder with the programs of a package of conda-forge, under target/. Skips the script if micromamba is missing."""
    home = os.path.join(WORK, "conda-" + package.replace("=", "-"))
    with locked(os.path.basename(home)):
        if not os.path.exists(os.path.join(home, "installed")):
            if not shutil.which("micromamba"):
                raise Skipped(f"micromamba is missing, which installs {package} from conda-forge")
            say(f"Installing {package} (conda-forge) into target/")
            shutil.rmtree(home, ignore_errors=True)
            download("micromamba", "create", "--yes", "--prefix", home, "--channel", "conda-forge", package, *more)
            open(os.path.join(home, "installed"), "w").close()
    return os.path.join(home, "bin")


def binary(profile):
    """The build of a3 with that profile of Cargo, made now; A3_BINARY names another one."""
    if os.environ.get("A3_BINARY"):
        return os.path.abspath(os.environ["A3_BINARY"])
    say(f"Building a3 ({profile})")
    command = ["cargo", "build", "--profile", profile, "--locked", "--quiet"]
    if subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL).returncode:
        raise Failed(f"a3 ({profile}) was not built")
    target = os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target"))
    return os.path.join(target, profile, "a3")


# --- processes -------------------------------------------------------------------------------------------------------

_started = []


def die_with_parent():
    """In the child: the kernel kills it when this script dies, however that happens."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)


def spawn(command, log, env=None, group=None):
    """Starts a process that ends with this script, in a group of its own where one is given (by root). Call it from the
    main thread only."""
    with open(log, "ab") as out:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env, preexec_fn=die_with_parent, group=group
        )
    _started.append(process)
    return process


def cpu_seconds(process: subprocess.Popen[bytes]) -> float:
    """Processor time it has taken so far, in user space and in the kernel."""
    with open(f"/proc/{process.pid}/stat") as stat:
        fields = stat.read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@atexit.register
def _end_all():
    for process in _started:
        if process.poll() is None:
            process.kill()
            process.wait()


def _on_sigterm(_signal, _frame):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A second signal must not interrupt the cleanup.
    sys.exit(143)


signal.signal(signal.SIGTERM, _on_sigterm)


_held = []


def free_ports(count):
    """Ports of loopback that no other script gets while this one runs, below those the kernel gives to clients.

    Each stays bound by a socket that does not listen. Linux lets a program listen there nevertheless, as both have
    SO_REUSEADDR. The socket gets it only once it is bound, so that it can't be bound where another script has one.
    Tests of `cargo test` use lower ports.
    """
    found = []
    while len(found) < count:
        port, holder = random.SystemRandom().randrange(22000, 32000), socket.socket()
        try:
            holder.bind(("127.0.0.1", port))
        except OSError:
            holder.close()
            continue
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _held.append(holder)
        found.append(port)
    return found


def adjacent_ports(count: int, held: contextlib.ExitStack) -> int:
    """Returns the first of several adjacent ports. They are reserved in the same way as by `free_ports`."""
    while True:
        first = free_ports(1)[0]
        with contextlib.suppress(OSError):
            for port in range(first + 1, first + count):
                holder = held.enter_context(socket.socket())
                holder.bind(("127.0.0.1", port))
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            return first


# --- asking ----------------------------------------------------------------------------------------------------------


class Answer:
    """What came back; status 0 where nothing did, with the reason as its body."""

    def __init__(self, status, headers, body, sent=True):
        self.status, self.headers, self.body, self.sent = status, headers, body, sent

    @property
    def ok(self):
        return 200 <= self.status < 300

    @property
    def version(self):
        """The version that it tells of: the value's, or the one that a deletion left. None: it tells of none."""
        return self.headers.get("A3-Version")

    @property
    def outcome(self):
        """What became of a write, as far as its answer says: applied, not_applied or unknown."""
        if self.ok:
            return "applied"
        if 400 <= self.status < 500:
            return "not_applied"
        if self.status:
            return self.json().get("outcome", "unknown")
        return "unknown" if self.sent else "not_applied"

    def json(self):
        return json.loads(self.body)

    def __repr__(self):
        return f"{self.status} {self.body[:1000]!r}"


class Client:
    """One keep-alive connection to a node."""

    # The access token that all clients of this process send.
    token: str | None = None

    def __init__(self, port, timeout=10):
        self.port, self.timeout, self.connection = port, timeout, None

    def ask(self, method, path, body=None, headers=None):
        if self.connection is not None and self.ended():
            self.close()
        fresh = self.connection is None
        if fresh:
            self.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=self.timeout)
        try:
            bearer = {"Authorization": f"Bearer {self.token}"} if self.token else {}
            self.connection.request(method, path, body, {**bearer, **(headers or {})})
            reply = self.connection.getresponse()
            return Answer(reply.status, reply.headers, reply.read())
        except (OSError, http.client.HTTPException) as problem:
            self.close()
            stale = isinstance(problem, (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError))
            if not fresh and stale and method == "GET":  # The server had closed the idle connection.
                return self.ask(method, path, body, headers)
            # Only a refused connection proves that the request was not sent.
            return Answer(0, {}, repr(problem).encode(), sent=not isinstance(problem, ConnectionRefusedError))

    def ended(self):
        """Whether the server has closed the idle connection, so that a write on it would have an unknown end."""
        if self.connection.sock is None:
            return False
        poller = select.poll()
        poller.register(self.connection.sock, select.POLLIN)
        return bool(poller.poll(0))

    def close(self):
        if self.connection is not None:
            self.connection.close()
            self.connection = None


def path_of(key, **query):
    text = urllib.parse.quote(key, safe="")
    return f"/kv/{text}" + ("?" + urllib.parse.urlencode(query) if query else "")


# The nodes that were killed, until their processes have ended. On a busy machine that takes a moment.
DYING: set["Node"] = set()


class Node:
    """One process of a3 and its data directory."""

    def __init__(self, num, http_port, grpc_port, folder, settings, executable=None):
        self.executable = executable
        self.num, self.http, self.grpc = num, http_port, grpc_port
        self.data = os.path.join(folder, f"node{num}")
        self.log = os.path.join(folder, f"node{num}.log")
        self.settings = dict(settings)
        self.process = None
        self.group = None  # The process group, by which a firewall identifies its packets.

    @property
    def name(self):
        return f"n{self.num}"

    @property
    def url(self):
        return f"http://127.0.0.1:{self.http}"

    def environment(self, **more):
        env = {k: v for k, v in os.environ.items() if k not in SETTINGS}
        env.update(NODE_NUM=str(self.num), HTTP_PORT=str(self.http), GRPC_PORT=str(self.grpc), DATA_DIR=self.data)
        env.update(self.settings)
        env.update(more)
        return env

    def start(self, **more):
        """Starts it; the words are settings or other environment variables of this start alone."""
        command = [self.executable or program(), "serve"]
        self.process = spawn(command, self.log, self.environment(**more), self.group)
        return self

    def ask(self, method, path, body=None, headers=None, timeout=10):
        client = Client(self.http, timeout)
        try:
            return client.ask(method, path, body, headers)
        finally:
            client.close()

    def put(self, key, value, headers=None, **query):
        return self.ask("PUT", path_of(key, **query), value, headers)

    def delete(self, key, headers=None, **query):
        return self.ask("DELETE", path_of(key, **query), headers=headers)

    def get(self, key, **query):
        return self.ask("GET", path_of(key, **query))

    def ready(self):
        return self.ask("GET", "/readyz", timeout=2).status == 200

    def wait_ready(self, seconds=60, needs=()):
        """Waits until it is ready, or until it or another node that it needs for that has ended."""

        def condition():
            for node in (self, *needs):
                if node.process.poll() is not None:
                    raise Failed(f"{node.name} ended with {node.process.returncode} instead of getting ready:\n{node.tail()}")
            return self.ready()

        try:
            wait_until(f"{self.name} is ready", condition, seconds, every=0.01)
        except Failed as problem:
            raise Failed(f"{problem}\n{self.ask('GET', '/readyz?verbose').body.decode(errors='replace')}\n{self.tail()}")
        return self

    def wait_scrubbed(self) -> None:
        """Waits until it has read all its rows, as it does soon after its start."""
        wait_until("its rows are checked", lambda: self.metric("a3_scrub_last_success_timestamp_seconds") > 0, 600, every=1)

    def hints(self):
        """How many hints it keeps."""
        answer = self.ask("GET", "/hints")
        if not answer.ok:
            raise Failed(f"GET /hints at {self.name}: {answer}")
        return answer.json()["pending"]

    def metric(self, name):
        """The sum of a metric's samples."""
        lines = self.ask("GET", "/metrics").body.decode().splitlines()
        found = [line for line in lines if line.startswith((name + " ", name + "{"))]
        return sum(float(line.rsplit(" ", 1)[1]) for line in found)

    def cpu_seconds(self):
        return cpu_seconds(self.process)

    def rss_mib(self):
        for line in open(f"/proc/{self.process.pid}/status"):
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) / 1024
        raise Failed(f"no VmRSS for {self.name}")

    def tail(self, lines=15):
        with open(self.log, errors="replace") as log:
            return "".join(f"    | {line}" for line in log.readlines()[-lines:])

    def send(self, which):
        self.process.send_signal(which)

    def kill(self):
        """kill -9."""
        DYING.add(self)
        self.process.kill()
        self.process.wait()
        DYING.discard(self)

    def stop(self, seconds=15):
        """SIGTERM, as a service manager sends it; returns the exit code."""
        self.process.terminate()
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise Failed(f"{self.name} did not stop within {seconds} s of SIGTERM:\n{self.tail()}") from None

    def exit_code(self, seconds=15):
        """Waits until it ends by itself."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise Failed(f"{self.name} goes on after {seconds} s, though it must refuse:\n{self.tail()}") from None


_program = None


def program(profile="quick"):
    """The program's path, built once a script. A script that measures begins with the profile `release`."""
    global _program
    if _program is None:
        _program = binary(profile)
    return _program


class Cluster:
    """Nodes that found a cluster together. As a context it starts them and ends them."""

    def __init__(self, count=3, rf=2, executable=None, **settings):
        executable = executable or program()
        self.folder = tempfile.mkdtemp(prefix="a3-")
        ports = free_ports(2 * count)
        self.nodes = [
            Node(n + 1, ports[2 * n], ports[2 * n + 1], self.folder, settings, executable) for n in range(count)
        ]
        self.rf = rf
        self.point()

    def point(self):
        """Gives every node the same seeds, as most users do: the mesh addresses of all nodes as they are now, its own one too."""
        seeds = ",".join(f"127.0.0.1:{node.grpc}" for node in self.nodes)
        for node in self.nodes:
            node.settings.update(REPLICATION_FACTOR=str(self.rf), CLUSTER_SIZE=str(len(self.nodes)))
            if len(self.nodes) > 1:
                node.settings["SEEDS"] = seeds

    def secure(self, name="cluster.pem"):
        """Creates a CA, and gives it to the nodes for their next start. Returns its file."""
        ca = os.path.join(self.folder, name)
        run(program(), "ca", "new", ca)
        for node in self.nodes:
            node.settings["CLUSTER_CA"] = ca
        return ca

    def start(self, seconds=60):
        for node in self.nodes:
            node.start()
        self.wait_ready(seconds)
        return self

    def start_for_load(self, is_secured: bool) -> str | None:
        """Starts the nodes. If they are secured, sets `Client.token` to an administrator's token, and returns the file of the CA."""
        ca = self.secure() if is_secured else None
        for node in self.nodes:
            node.start()
        if ca:
            Client.token = create_token(self.nodes[0].wait_ready(), ca, "script", "--admin")
        self.wait_ready()
        return ca

    def wait_ready(self, seconds=60):
        for node in self.nodes:
            node.wait_ready(seconds, needs=self.nodes)
        self.settle(seconds)

    def settle(self, seconds=60):
        """Until every node holds all its members alive, so that a case starts from a healthy cluster."""
        try:
            wait_until("the cluster is healthy at every node", lambda: all(map(healthy, self.nodes)), seconds)
        except Failed as problem:
            told = [f"    {node.name}: {node.ask('GET', '/cluster/health').body.decode()}" for node in self.nodes]
            raise Failed("\n".join([str(problem), *told])) from None

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def restart(self, node, seconds=10, settle=True):
        """Stops a node in order and starts it again, with the program that it has by now."""
        begin = time.monotonic()
        code = node.stop(seconds)
        stopped = time.monotonic() - begin
        node.start().wait_ready(30)
        if code != 0:
            raise Failed(f"{node.name} ended with {code}:\n{node.tail()}")
        say(f"      {node.name}: stopped in {stopped:.2f} s, ready {time.monotonic() - begin - stopped:.2f} s after its start")
        if settle:
            self.settle()

    def drained(self, seconds=60):
        """Until no node keeps a hint; returns the seconds it took."""
        begin = time.monotonic()
        wait_until("hints drain", lambda: sum(n.hints() for n in self.nodes) == 0, seconds)
        return time.monotonic() - begin

    def close(self):
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.process.kill()
                node.process.wait()
        if os.environ.get("A3_KEEP"):
            say(f"  data and logs kept in {self.folder}")
        else:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *_):
        self.close()


def create_token(node, ca, *arguments):
    """Runs `a3 token create` with the file of a CA, and returns the token."""
    command = [program(), "token", "create", *arguments, "--host", node.url, "--timeout", "30s"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env={**os.environ, "CLUSTER_CA": ca})
    if done.returncode:
        raise Failed(f"a3 token create ended with {done.returncode}: {done.stderr}")
    return done.stdout.strip()


def healthy(node):
    answer = node.ask("GET", "/cluster/health")
    return answer.ok and answer.json()["status"] == "healthy"


def has_all_features(node: Node) -> bool:
    cluster = node.ask("GET", "/cluster").json()
    return bool(cluster["features"] == cluster["features_supported"])


def main(body):
    """Runs a script's body; a failed check is one line and exit code 1, not a stack trace; a skipped one exit code 77."""
    try:
        body()
    except Failed as problem:
        say(f"FAILED: {problem}")
        sys.exit(1)
    except Skipped as problem:
        say(f"SKIPPED: {problem}")
        sys.exit(77)
    except KeyboardInterrupt:
        sys.exit(130)
