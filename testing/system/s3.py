"""S3-compatible servers, each with a bucket called `backups`."""

import os
import socket

from cluster import TOOLS, run, wait_for

BUCKET = "backups"
# Garage accepts only keys of this form.
KEY, SECRET = "GK" + "1" * 24, "2" * 64
REGION = "us-east-1"

CURL = ["curl", "--silent", "--fail-with-body", "--aws-sigv4", f"aws:amz:{REGION}:s3", "--user", f"{KEY}:{SECRET}"]
CURL += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]

GARAGE_SETTINGS = """
metadata_dir = "{directory}/meta"
data_dir = "{directory}/data"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:{rpc_port}"
rpc_secret = "{secret}"

[s3_api]
api_bind_addr = "127.0.0.1:{port}"
s3_region = "{region}"
"""


class S3:
    """Runs `minio`, `seaweedfs` or `garage`, and sets the AWS environment variables for later processes."""

    def __init__(self, programs, kind, port):
        self.programs, self.kind, self.port, self.directory = programs, kind, port, programs.directory / "s3"
        self.endpoint = f"http://127.0.0.1:{port}"
        self.directory.mkdir()
        os.environ.update(AWS_ENDPOINT=self.endpoint, AWS_REGION=REGION, AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET)
        os.environ.update(MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off")
        os.environ.update(GARAGE_CONFIG_FILE=f"{self.directory}/garage.toml", no_proxy="127.0.0.1")
        settings = GARAGE_SETTINGS.format(directory=self.directory, port=port, rpc_port=port + 1, secret=SECRET, region=REGION)
        (self.directory / "garage.toml").write_text(settings)
        self.start()
        if kind == "garage":
            self.set_up_garage()
        self.await_request("PUT", BUCKET)
        self.await_request("PUT", f"{BUCKET}/ready")

    def start(self):
        programs = TOOLS / self.kind / "bin"
        parts = {"s3": 0, "master": 1, "volume": 2, "filer": 3}
        weed_ports = [f"-{part}.port={self.port + offset}" for part, offset in parts.items()]
        commands = {
            "minio": [programs / "minio", "server", self.directory / "data", "--address", f"127.0.0.1:{self.port}"],
            "seaweedfs": [programs / "weed", "server", "-s3", "-ip=127.0.0.1", f"-dir={self.directory}", "-master.volumeSizeLimitMB=64", *weed_ports],
            "garage": [programs / "garage", "server"],
        }
        self.process = self.programs.spawn(self.kind, commands[self.kind], cwd=self.directory)
        wait_for(self.kind, lambda: socket.create_connection(("127.0.0.1", self.port)))

    def stop(self):
        self.process.kill()
        self.process.wait()

    def set_up_garage(self):
        garage = lambda *words: run(TOOLS / "garage/bin/garage", *words, env={**os.environ, "RUST_LOG": "error"})
        garage("layout", "assign", "--zone", "here", "--capacity", "10G", garage("node", "id", "--quiet")[:16])
        garage("layout", "apply", "--version", 1)
        garage("key", "import", "--yes", KEY, SECRET)
        garage("key", "allow", "--create-bucket", KEY)

    def await_request(self, method, path):
        """Repeats a request without a body until it succeeds."""
        command = [*CURL, "--request", method, "--data", "", f"{self.endpoint}/{path}"]
        wait_for(f"{method} {path}", lambda: [run(*command)], errors=AssertionError)
