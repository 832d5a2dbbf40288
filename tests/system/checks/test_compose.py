"""Tests the Docker image and compose.yaml with the commands in docs/operations/install.md. The steps are in compose.sh."""

import pathlib
import subprocess

import pytest
from cluster import Skipped


@pytest.mark.no_program
@pytest.mark.builds
def test_compose() -> None:
    script = subprocess.Popen([pathlib.Path(__file__).with_name("compose.sh")], stdin=subprocess.DEVNULL)
    try:
        code = script.wait()
    finally:
        # If the case is interrupted, the script must still remove its containers.
        script.terminate()
        script.wait()

    if code == 77:
        raise Skipped("the Grafana image cannot be pulled; all other steps passed")
    assert code == 0
