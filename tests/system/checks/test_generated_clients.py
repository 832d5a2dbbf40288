"""Generates clients from the OpenAPI document, and runs one scenario with each of them against a cluster.

The drivers in `generated/` use the workarounds that docs/clients.md gives, and no others. They are linted here, because most
linters need the generated code. Each cluster runs in an isolated network namespace, so it can use the documented address.

Needs root.
"""

import contextlib
import os
import pathlib
import re
import shutil
from collections.abc import Iterator

import pytest
from cluster import ROOT, WORK, Cluster, Node, debian, download, locked, npm_with, program, python_with, run
from faults.network import Network

PAGE = pathlib.Path(ROOT, "docs", "clients.md")
DRIVERS = pathlib.Path(ROOT, "tests", "system", "generated")

VALUES_BEFORE = {
    "app/flags": '{"beta":true,"old":1}',
    "app/hits": "37",
    # This is JSON, so that a TTL change would succeed in erasing it if it were mistaken for a merge.
    "app/session": '{"user":"ada"}',
    "bystander": "untouched",
}
VALUES_AFTER = {
    **VALUES_BEFORE,
    "app/a b+é": "swapped",
    "app/flags": '{"beta":true,"dark":true,"size":2}',
    "app/hits": "42",
    "city": "Fes",
    "empty": "",
}
DRIVER_OUTPUT = """\
get héllo
missing 404
stale swap 412
add 42
add 42
list app/a b+é
list app/flags
list app/hits
list app/session
batch 4 Fes
"""

# TLS and debug information are left out to shorten the build.
CARGO_MANIFEST = """
package = { name = "driver", edition = "2024" }
profile.dev.debug = false
lints.rust.warnings = "deny"

[dependencies]
reqwest = { version = "0.13", default-features = false, features = ["json"] }
serde_json = "1"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
"""


@pytest.fixture(autouse=True)
def project(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Starts each case in a directory that contains only the document."""
    monkeypatch.chdir(tmp_path)
    pathlib.Path("openapi.json").write_text(run(program(), "openapi"))


def from_page(pattern: str) -> str:
    (text,) = re.findall(pattern, PAGE.read_text(), re.DOTALL)
    return str(text)


def generator_home() -> pathlib.Path:
    debian("default-jdk-headless", "javac")
    return pathlib.Path(python_with("generator", "openapi-generator-cli==7.26.0")).parents[1]


def generate(language: str, *options: str) -> None:
    """Runs the documented command, which writes to `client/`."""
    arguments = from_page(r"\nopenapi-generator-cli (.*?)\n").replace("-g rust", f"-g {language}").split()
    generator = generator_home() / "bin" / "openapi-generator-cli"
    with Network():
        run(str(generator), *arguments, *options)


@contextlib.contextmanager
def documented_node() -> Iterator[Node]:
    with Network(), contextlib.closing(Cluster(rf=3)) as cluster:
        cluster.nodes[0].http = 8001
        yield cluster.start().nodes[0]


def run_scenario(*driver: str) -> None:
    """Compares the driver's output, and then the whole store, so that no unintended write goes unnoticed."""
    with documented_node() as node:
        for key, value in VALUES_BEFORE.items():
            assert node.put(key, value).ok

        output = run(*driver, timeout=120, env={**os.environ, "TMPDIR": os.getcwd()})
        items = node.ask("GET", "/kv?values=true").json()["items"]

    assert output == DRIVER_OUTPUT
    assert {item["key"]: item["value"] for item in items} == VALUES_AFTER
    assert [item["key"] for item in items if "expires_at_ms" in item] == ["app/session"]


def build_rust(source: str, dependency: str = "") -> str:
    """Builds and lints a program outside the workspace, and returns its path."""
    main = pathlib.Path("driver", "src", "main.rs")
    main.parent.mkdir(parents=True)
    main.write_text(source)
    pathlib.Path("driver", "Cargo.toml").write_text(CARGO_MANIFEST + dependency)
    run("rustfmt", "--check", "--edition", "2024", "--config-path", ROOT, str(main))

    # With Clippy as the compiler, the dependencies are processed once instead of twice.
    target = os.path.join(WORK, "cargo-generated")
    download("cargo", "fetch", cwd="driver")
    with locked("cargo-generated"):
        # Another case may have built its own driver since this source was written, and Cargo goes by the files' times.
        main.touch()
        run("cargo", "build", "--target-dir", target, cwd="driver", env={**os.environ, "RUSTC_WORKSPACE_WRAPPER": "clippy-driver"})
        return shutil.copy(os.path.join(target, "debug", "driver"), os.path.abspath("built-driver"))


def test_reqwest() -> None:
    """The Rust program in docs/clients.md prints what its comments say."""
    source = from_page(r"```rust\n(.*?)```")
    example = build_rust(source)

    with documented_node() as node:
        output = run(example, timeout=120)

        assert output.splitlines() == re.findall(r"; // (.*)", source)
        assert node.get("city").body == b"Rabat"


def test_rust() -> None:
    """The client that openapi-generator writes for Rust."""
    generate("rust")
    helpers = pathlib.Path("client", "src", "apis", "mod.rs")
    helpers.write_text(helpers.read_text().replace(".collect()", from_page(r"`(\.collect::.*?)`")))

    dependency = 'openapi = { path = "../client", default-features = false }'
    run_scenario(build_rust((DRIVERS / "driver.rs").read_text(), dependency))


def test_go() -> None:
    """The client that openapi-generator writes for Go."""
    debian("golang-go", "go")
    debian("golang-gopkg-validator.v2-dev", "/usr/share/gocode/src/gopkg.in/validator.v2")
    generate("go")
    os.renames("client", "src/client")

    # Debian's libraries are found through GOPATH rather than as modules.
    environment = {
        **os.environ,
        "GO111MODULE": "off",
        "GOPATH": f"{os.getcwd()}:/usr/share/gocode",
        "GOCACHE": os.path.join(WORK, "go-cache"),
    }
    source = str(DRIVERS / "driver.go")
    run("go", "build", "-o", "driver", source, env=environment)
    run("go", "vet", source, env=environment)
    assert run("gofmt", "-d", source) == ""

    run_scenario("./driver")


def test_java() -> None:
    """The client that openapi-generator writes for Java's own HTTP library."""
    annotations = "/usr/share/java/jakarta-annotation-api.jar"
    debian("libjakarta-annotation-api-java", annotations)
    debian("checkstyle", "checkstyle")
    properties = "openApiNullable=false,useJakartaEe=true,useSingleRequestParameter=true"
    generate("java", "--library", "native", "-p", properties, *from_page(r"`(--parameter-name-mappings .*?)`").split())

    # Debian lacks Jackson's module for dates, but the generator's jar contains it along with the rest of Jackson.
    (jackson,) = generator_home().glob("lib/**/openapi-generator.jar")
    classpath = f"classes:{annotations}:{jackson}"
    javac = ("javac", "-encoding", "UTF-8", "-proc:none", "-cp", classpath, "-d", "classes")
    source = str(DRIVERS / "Driver.java")
    run(*javac, *map(str, pathlib.Path("client", "src", "main").rglob("*.java")))
    run(*javac, "-Xlint:all,-path", "-Werror", source)
    assert "[WARN]" not in run("checkstyle", "-c", "/google_checks.xml", source)

    run_scenario("java", "-Dfile.encoding=UTF-8", "-Djava.io.tmpdir=.", "-cp", classpath, "Driver")


def install_typescript() -> None:
    home = npm_with("generated", "typescript@5.9.3", "@types/node@20.19.25", "openapi-typescript@7.13.0", "openapi-fetch@0.17.0")
    os.symlink(os.path.join(home, "node_modules"), "node_modules")


def build_typescript(name: str) -> str:
    shutil.copy(DRIVERS / name, "driver.ts")
    run("node_modules/.bin/tsc", "--strict", "--module", "nodenext", "driver.ts")
    return "driver.js"


def test_typescript_fetch() -> None:
    """The client that openapi-generator writes for TypeScript."""
    install_typescript()
    generate("typescript-fetch")

    run_scenario("node", build_typescript("typescript-fetch.ts"))


def test_openapi_fetch() -> None:
    """openapi-fetch, with the types that openapi-typescript writes."""
    install_typescript()
    with Network():
        run("node_modules/.bin/openapi-typescript", *from_page(r"`npx openapi-typescript (.*?)`").split())

    run_scenario("node", build_typescript("openapi-fetch.ts"))
