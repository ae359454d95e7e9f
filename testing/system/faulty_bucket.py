"""An in-memory bucket that imitates the faults of real S3 servers. It supports only what a small archive needs."""

import base64
import hashlib
import http.server
import os
import re
import threading
import urllib.parse

URL = "s3://backups/orders"
# As in a versioned SeaweedFS bucket, a listing ends after this many deleted names.
DELETED_MAX = 1000


class FaultyBucket(http.server.ThreadingHTTPServer):
    """Serves until the end of the `with` block. Sets the AWS environment variables for later processes."""

    request_queue_size = 256

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects, self.deleted, self.unlisted = {}, set(), set()
        # Names that are listed, but can't be read.
        self.ghosts = set()
        self.lists_directories = True
        # Called with the name of each object that is read. If it returns true, the connection is closed.
        self.on_read = lambda name: False
        # Called with the method and the target of each request. It may return a status and an S3 error code.
        self.refusal = lambda method, target: None
        self.parts = {}
        os.environ.update(AWS_ENDPOINT=f"http://127.0.0.1:{self.server_port}", AWS_REGION="here", no_proxy="127.0.0.1")
        os.environ.update(AWS_ACCESS_KEY_ID="any", AWS_SECRET_ACCESS_KEY="any")
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *error):
        self.shutdown()
        super().__exit__(*error)

    def handle_error(self, *_):
        """Ignores errors, because the tests kill clients in the middle of requests."""

    def names(self, part=""):
        return sorted(name for name in [*self.objects] if part in name)

    def age(self):
        """Adds the delete markers that a long period of retention would leave in front of the log."""
        for directory in {name.rpartition("/")[0] for name in self.names() if "/base/" not in name}:
            self.deleted |= {f"{directory}/000000_{number}" for number in range(DELETED_MAX)}

    def listing(self, prefix, after):
        objects, skipped = dict(self.objects), 0
        for name in sorted({*objects, *self.deleted} - self.unlisted):
            if name.startswith(prefix) and name > after and skipped < DELETED_MAX:
                skipped += name not in objects
                if name in objects:
                    yield name, len(objects[name])


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def parse_request(self):
        if not super().parse_request():
            return False
        if refusal := self.server.refusal(self.command, self.path):
            self.body()
            self.reply(refusal[0], f"<Error><Code>{refusal[1]}</Code></Error>".encode())
        return not refusal

    def name(self):
        return urllib.parse.unquote(self.path.partition("?")[0]).removeprefix("/backups").strip("/")

    def body(self):
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def reply(self, code, body=b"", **headers):
        self.send_response(code)
        for name, value in {"Content-Length": len(body), "ETag": "1", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self):
        self.reply(404)

    def do_PUT(self):
        body = self.body()
        if part := re.search(r"partNumber=(\d+)", self.path):
            self.server.parts.setdefault(self.name(), {})[int(part[1])] = body
            return self.reply(200)
        # A bucket with object lock requires both a checksum and its algorithm.
        checksum = base64.b64encode(hashlib.sha256(body).digest()).decode()
        if (self.headers["x-amz-sdk-checksum-algorithm"], self.headers["x-amz-checksum-sha256"]) != ("SHA256", checksum):
            return self.reply(400)
        self.server.objects[self.name()] = body
        self.reply(200)

    def do_POST(self):
        if "upload" in self.path.partition("?")[2]:
            self.body()
            if parts := self.server.parts.pop(self.name(), None):
                self.server.objects[self.name()] = b"".join(part for _, part in sorted(parts.items()))
            return self.reply(200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")
        names = re.findall("<Key>(.*?)</Key>", self.body().decode())
        for name in names:
            self.server.objects.pop(name, None)
            self.server.deleted.add(name)
        results = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in names)
        self.reply(200, f"<DeleteResult>{results}</DeleteResult>".encode())

    def do_GET(self):
        bucket, name = self.server, self.name()
        if not name:
            return self.reply(200, f"<ListBucketResult>{''.join(self.list())}</ListBucketResult>".encode())
        if bucket.on_read(name):
            return None
        body = bucket.objects.get(name)
        if body is None or name in bucket.ghosts:
            return self.reply(404)
        self.reply(206, body, **{"Content-Range": f"bytes 0-{len(body) - 1}/{len(body)}"})

    def list(self):
        query = dict(urllib.parse.parse_qsl(self.path.partition("?")[2]))
        bucket, prefix = self.server, query.get("prefix", "")
        if "delimiter" not in query:
            for name, size in bucket.listing(prefix, query.get("start-after", "")):
                yield f"<Contents><Key>{name}</Key><Size>{size}</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
        elif bucket.lists_directories:
            for directory in {name.removeprefix(prefix).split("/")[0] for name in bucket.names(prefix)}:
                yield f"<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"
