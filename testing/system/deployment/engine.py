"""A Docker engine, and the images that it would otherwise pull from a registry."""

import re
import shutil
from pathlib import Path

from machine import TOOLS, WORK, run, spawn, succeeds, wait_for

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Instead of compiling, this `cargo` checks what .dockerignore lets through, and copies the binary.
CARGO = """#!/bin/sh
test -f Cargo.lock -a -d crates/cli -a -d testing/sim -a ! -e README.md && install -D /built "target/$PROFILE/pontoon"
"""


def start(binary):
    """Starts the engine, with stand-ins for the Containerfile's two base images. Returns its process."""
    plugins = WORK / ".docker/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(shutil.which("docker-compose"))
    (WORK / "docker.json").write_text("{}")
    flags = ["--config-file", WORK / "docker.json", "--data-root", WORK / "docker", "--exec-opt", "native.cgroupdriver=cgroupfs"]
    engine = spawn("dockerd", ["dockerd", *flags, "--storage-driver", "overlay2"])
    wait_for("Docker", lambda: succeeds("docker", "version"))
    run("docker", "import", "--change", f"ENV PATH={PATH}", TOOLS / "docker/debian.tar", "debian")

    compiler, runtime = re.findall(r"^FROM (\S+)", Path("Containerfile").read_text(), re.MULTILINE)
    (WORK / "cargo").write_text(CARGO)
    (WORK / "cargo").chmod(0o755)
    run("strip", "-o", WORK / "built", binary)
    lines = ["COPY cargo /usr/local/bin/", "COPY built /", "RUN ln -s /bin/true /usr/local/bin/strip"]
    derive(compiler, lines, WORK / "cargo", WORK / "built")
    derive(runtime, ["RUN rm -r /etc/ssl"])
    return engine


def derive(name, lines, *files):
    """Builds an image from the minimal Debian image, these Dockerfile lines, and the files that they copy."""
    context = WORK / "context"
    context.mkdir()
    (context / "Dockerfile").write_text("\n".join(["FROM debian", *lines]))
    for file in files:
        shutil.copy(file, context)
    run("docker", "build", "--tag", name, context)
    shutil.rmtree(context)
