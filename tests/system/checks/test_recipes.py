"""Runs the commands in docs/recipes/ verbatim, with the real ccache, pip, fsspec, curl and Chromium.

    tests/system/run recipes                 on an open cluster, on a secured one, and with a node dead
    tests/system/run recipes secured         on one of the clusters
    tests/system/run recipes build-cache     the commands on one page

sccache, Gradle and OpenTofu come from PATH, or else from conda-forge.

Each cluster has three replicas and runs in an isolated network namespace, so it can use the documented addresses and no tool
can reach the internet. Secured nodes treat every client as remote unless it connects to localhost.

Needs root.
"""

import os
import pathlib
import shutil
import time
import zipfile

import pytest
from browser import install_chromium
from cluster import Client, Cluster, Failed, Node, check, conda, create_token, debian, program, python_with, run, say
from faults.network import Network
from recipes import browsers, states
from recipes.reader import RECIPES, Reader

INDEX = "README.md"
STATE = "The backend"
# The command and package for each section whose tool comes from conda-forge. Debian's sccache lacks WebDAV support.
FROM_CONDA = {"sccache": ("sccache", "sccache"), "Gradle": ("gradle", "gradle"), STATE: ("tofu", "opentofu")}
FROM_DEBIAN = ("ccache", "curl", "ffmpeg", "gcc", "jq", "openssl")
# For each cache: a build with a miss and then a hit, and the line that shows the hit.
READ_ONLY = {
    "ccache": (
        "ccache --clear --zero-stats && ccache gcc -O2 -c hello.c && ccache gcc -c hello.c && ccache --print-stats",
        "remote_storage_hit 1",
    ),
    "sccache": (
        "sccache --stop-server > /dev/null && sccache gcc -O2 -c hello.c && sccache gcc -c hello.c && sccache --show-stats",
        "Cache hits 1",
    ),
    "Gradle": (
        """echo 'sourceSets.create("own")' >> build.gradle.kts && mkdir -p src/own/java && echo 'class Own {}' > src/own/java/Own.java &&
        gradle --build-cache --console=plain clean compileOwnJava compileJava""",
        "> Task :compileJava FROM-CACHE",
    ),
}
ELSEWHERE = "10.0.0.99"
WHEEL = {
    "hello.py": "",
    "hello-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: hello\nVersion: 1.0\n",
    "hello-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "hello-1.0.dist-info/RECORD": "",
}


def install(folder: pathlib.Path, headings: list[str]) -> dict[str, str]:
    """Installs the tools, and returns the environment variables that a shell needs to find them."""
    for package in FROM_DEBIAN:
        debian(package, package)
    install_chromium()
    debian("libc6-dev", "/usr/include/stdio.h")
    debian("ca-certificates", "/etc/ssl/certs/ca-certificates.crt")
    folder.mkdir()
    (folder / "a3").symlink_to(program())
    path = [str(folder), os.path.dirname(python_with("recipes", "fsspec[http]")), "/usr/bin", "/bin"]
    variables = {}
    for command, package in (FROM_CONDA[heading] for heading in headings if heading in FROM_CONDA):
        found = pathlib.Path(shutil.which(command) or os.path.join(conda(package), command))
        (folder / command).symlink_to(found)
        if command == "gradle":
            java = shutil.which("java", path=f"{found.parent}:{os.environ['PATH']}")
            if not java:
                raise Failed(f"{found} needs java, which is neither beside it nor in PATH")
            home = pathlib.Path(java).resolve().parent.parent
            variables["JAVA_HOME"] = str(home)
            path.insert(1, str(home / "bin"))
    return {**variables, "PATH": ":".join(path)}


def create_samples(folder: pathlib.Path) -> None:
    """Creates the sample files that the recipes assume the reader has."""
    folder.mkdir()
    with zipfile.ZipFile(folder / "hello-1.0-py3-none-any.whl", "w") as wheel:
        for name, text in WHEEL.items():
            wheel.writestr(name, text)
    run("ffmpeg", "-f", "lavfi", "-i", "testsrc=duration=60:size=320x240:rate=5,noise=alls=40:allf=t", "-pix_fmt", "yuv420p",
        "-c:v", "libx264", "-preset", "ultrafast", "-g", "10", "-b:v", "1M", str(folder / "talk.mp4"))


class Recipe:
    """A page, with the programs and the samples that it needs."""

    def __init__(self, folder: pathlib.Path, page: str) -> None:
        self.page = page
        with Reader(folder / "pages", {"PATH": os.environ["PATH"]}) as reader:
            reader.follow(INDEX, "Configuring the nodes")
            names = ("DEFAULT_TTL", "PREFIX_BYTES_MAX", "PREFIX_DISK_MAX")
            self.settings = {name: reader.must(f"printenv {name}").strip() for name in names}
            self.headings = [heading for heading, examples in reader.examples(page).items() if examples and heading not in states.LATER]
        assert self.headings, f"{page} has no commands"
        self.variables = install(folder / "bin", self.headings)
        self.samples = folder / "samples"
        create_samples(self.samples)

    def cluster(self) -> Cluster:
        """Returns a cluster that uses the documented addresses and has not been started yet."""
        cluster = Cluster(rf=3, **self.settings)
        for node in cluster.nodes:
            node.http = 8000 + node.num
        return cluster

    def follow(self, cluster: Cluster, start: str) -> None:
        """Runs each section in its own shell, after running the `start` section of the index page."""
        for number, heading in enumerate(self.headings):
            home, begin = pathlib.Path(cluster.folder, f"reader{number}"), time.monotonic()
            shutil.copytree(self.samples, home)
            if ca := cluster.nodes[0].settings.get("CLUSTER_CA"):
                shutil.copy(ca, home)
            with Reader(home, self.variables) as reader:
                reader.follow(INDEX, start)
                reader.must("rm -f cluster.pem")
                reader.follow(self.page, heading)
                say(f"  ok  {heading} ({time.monotonic() - begin:.0f} s)")
                continue_after(heading, reader, cluster.nodes[0])


def read_only(heading: str, reader: Reader, node: Node) -> None:
    reader.must(f"A3_TOKEN={create_token(node, node.settings['CLUSTER_CA'], heading.lower(), '--read', 'cache/')}")
    for example in reader.examples("build-cache.md")[heading]:
        if example.command.startswith("export "):
            reader.must(example.command)
    build, hit = READ_ONLY[heading]
    printed = reader.must(build)
    has_hit = hit.split() in map(str.split, printed.splitlines())
    check(has_hit, f"with a read-only token, a hit follows a miss {'' if has_hit else printed}".rstrip())


def continue_after(heading: str, reader: Reader, node: Node) -> None:
    """Tests the claims that a page makes outside its code blocks."""
    if heading == STATE:
        states.two_at_once(reader, node)
        states.broken_lock(reader, node)
        states.unlock_by_id(reader, node)
        states.outage(reader, node)
        states.workspaces(reader, node)
        states.existing_state(reader, node)
        states.destroyed_state(reader, node)
        states.large_state(reader)
        states.encrypted_state(reader, node)
    elif heading in READ_ONLY and Client.token:
        read_only(heading, reader, node)
    elif heading == "Video" and Client.token:
        browsers.remembered_basic(node, Client.token)
    elif heading == "Video":
        browsers.video(node, (reader.home / "talk.html").read_text())


@pytest.fixture(params=sorted(page.stem for page in RECIPES.glob("*.md") if page.name != INDEX))
def recipe(request: pytest.FixtureRequest, tmp_path: pathlib.Path) -> Recipe:
    with Network():  # This skips the case on a machine that cannot run it.
        pass
    return Recipe(tmp_path, f"{request.param}.md")


def test_open(recipe: Recipe) -> None:
    """The recipes work on an unsecured cluster."""
    with Network(), recipe.cluster() as cluster:
        recipe.follow(cluster, "An open cluster")


def test_secured(recipe: Recipe) -> None:
    """The recipes work on a secured cluster, with HTTPS and a token limited to their prefixes."""
    with Network():
        cluster = recipe.cluster()
        try:
            ca = cluster.secure()
            run("ip", "address", "add", f"{ELSEWHERE}/32", "dev", "lo")
            for node in cluster.nodes:
                address = f"10.0.0.{node.num}"
                run("ip", "address", "add", f"{address}/32", "dev", "lo")
                run("ip", "route", "replace", "local", address, "dev", "lo", "src", ELSEWHERE, "table", "local")
                node.settings.update(BIND_ADDR="0.0.0.0", ADVERTISE_ADDR=address)
                node.start()
            Client.token = create_token(cluster.nodes[0].wait_ready(30), ca, "script", "--admin")
            cluster.wait_ready(30)
            recipe.follow(cluster, "A secured cluster")
        finally:
            cluster.close()


def test_dead(recipe: Recipe) -> None:
    """The recipes work while one of three nodes is down."""
    with Network(), recipe.cluster() as cluster:
        cluster.nodes[-1].kill()
        recipe.follow(cluster, "An open cluster")
