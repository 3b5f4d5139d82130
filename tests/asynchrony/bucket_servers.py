"""Servers of buckets on loopback. Clients get dummy credentials, and seek no others.

The S3 server is MinIO if that program is installed, and moto's otherwise. Google
publishes no emulator on PyPI, so `Google` implements the requests of its JSON API that
a store makes.
"""

import base64
import collections
import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from bagua_jax._internal.system.children import free_addresses

# moto checks If-None-Match and writes in two steps, so it gets only one thread.
MOTO = """
import logging, sys
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server
logging.disable(logging.INFO)
host, port = sys.argv[1].split(":")
make_server(host, int(port), create_backend_app("s3")).serve_forever()
"""


# Without these, clients look for credentials in files and at a metadata address.
NO_SEARCH = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "NO_GCE_CHECK": "true",
    "no_proxy": "127.0.0.1",
}


@contextlib.contextmanager
def environment(prefixes, variables):
    """Replace the variables of one cloud. The other's server may be in use, too."""
    with pytest.MonkeyPatch.context() as patch:
        for name in os.environ.keys() - NO_SEARCH.keys():
            if name.startswith(prefixes):
                patch.delenv(name)
        for name, value in (variables | NO_SEARCH).items():
            patch.setenv(name, value)
        yield


@contextlib.contextmanager
def s3(home):
    """Start a server with the bucket `runs`, and point all clients to it."""
    boto3 = pytest.importorskip("boto3")
    (address,), password = free_addresses(1), secrets.token_hex(16)
    variables = {
        "AWS_ENDPOINT_URL": f"http://{address}",
        "AWS_ACCESS_KEY_ID": "islands",
        "AWS_SECRET_ACCESS_KEY": password,
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    env = variables | NO_SEARCH | {"PATH": os.environ["PATH"], "HOME": str(home)}
    if shutil.which("minio"):
        command = ["minio", "server", "--quiet", "--address", address, home / "data"]
        env |= {"MINIO_ROOT_USER": "islands", "MINIO_ROOT_PASSWORD": password}
        env |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    else:
        pytest.importorskip("flask")
        command = [sys.executable, "-c", MOTO, address]
    with environment("AWS_", variables), subprocess.Popen(command, env=env) as server:
        try:
            client = boto3.Session().client("s3")
            for tries_left in reversed(range(600)):
                time.sleep(0.5)
                try:
                    client.create_bucket(Bucket="runs")
                    break
                except Exception:
                    if not tries_left or server.poll() is not None:
                        raise
            yield client
        finally:
            server.kill()


class Google(ThreadingHTTPServer):
    """The bucket `runs`. The next requests for objects get the statuses in `faults`.

    The next chunks of resumable uploads get those in `chunk_faults`. The next `damaged`
    uploads lose their last byte on the way, which the server notices by their checksum.
    """

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects, self.faults, self.is_conditional = {}, collections.deque(), True
        self.lock, self.uploads, self.chunk_faults = threading.Lock(), [], []
        self.damaged = 0


class _Handler(BaseHTTPRequestHandler):
    PAGE = 3  # names in a page of a list

    def log_message(self, *args):
        pass

    def respond(self):
        url = urlsplit(self.path)
        bucket, has_objects, key = url.path.partition("/b/")[2].partition("/o")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        query, self.more_headers = dict(parse_qsl(url.query)), {}
        with self.server.lock:
            if self.command == "PUT":
                status, reply = self.take_chunk(int(query["upload_id"]), body)
            elif bucket != "runs" or not has_objects:
                status, reply = 404, {"error": {"message": "no such bucket"}}
            elif self.server.faults:
                status, reply = self.server.faults.popleft(), {}
            else:
                status, reply = self.answer(unquote(key[1:]), query, body)
        reply = reply if isinstance(reply, bytes) else json.dumps(reply).encode()
        self.send_response(status)
        for name, value in (self.more_headers | {"Content-Length": len(reply)}).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_POST = do_PUT = do_DELETE = respond

    def take_chunk(self, number, chunk):
        if self.server.chunk_faults:
            return self.server.chunk_faults.pop(0), {}
        key, query, data = self.server.uploads[number]
        data += chunk
        if len(data) < int(self.headers["Content-Range"].rpartition("/")[2]):
            self.more_headers["Range"] = f"bytes=0-{len(data) - 1}"
            return 308, b""
        stated = self.headers.get("x-goog-hash", "").removeprefix("crc32c=")
        return self.write(key, query, bytes(data), stated)

    def write(self, key, query, data, stated):
        import google_crc32c

        if self.server.damaged:
            self.server.damaged, data = self.server.damaged - 1, data[:-1]
        checksum = base64.b64encode(google_crc32c.Checksum(data).digest()).decode()
        if stated and stated != checksum:
            why = f'Provided CRC32C "{stated}" doesn\'t match calculated CRC32C'
            return 400, {"error": {"code": 400, "message": f'{why} "{checksum}".'}}
        is_once = query.get("ifGenerationMatch") == "0" and self.server.is_conditional
        if is_once and key in self.server.objects:
            return 412, {}
        self.server.objects[key] = data
        return 200, {"name": key, "crc32c": checksum}

    def answer(self, key, query, body):
        objects, uploads = self.server.objects, self.server.uploads
        if query.get("uploadType") == "resumable":
            url = f"http://{self.headers['Host']}/upload?upload_id={len(uploads)}"
            self.more_headers["Location"] = url
            uploads.append((json.loads(body)["name"], query, bytearray()))
            return 200, b""
        if self.command == "POST":  # two parts: the name as JSON, and the data
            boundary = self.headers.get_boundary().encode()
            parts = body.split(b"--" + boundary)[1:3]
            about, data = (part.partition(b"\r\n\r\n")[2][:-2] for part in parts)
            about = json.loads(about)
            return self.write(about["name"], query, data, about.get("crc32c"))
        if not key:
            prefix, after = query.get("prefix", ""), query.get("pageToken", "")
            keys = sorted(x for x in objects if x.startswith(prefix) and x > after)
            keys = [x for x in keys if query["delimiter"] not in x[len(prefix) :]]
            page = {"items": [{"name": x} for x in keys[: self.PAGE]]}
            if keys[self.PAGE :]:
                page["nextPageToken"] = keys[self.PAGE - 1]
            return 200, page
        if key not in objects:
            return 404, {}
        if self.command == "GET":
            return 200, objects[key]
        del objects[key]
        return 204, b""


@contextlib.contextmanager
def google():
    """Start an emulator of Google's buckets, and point all clients to it."""
    with Google() as server, tempfile.NamedTemporaryFile("w") as file:
        address = f"127.0.0.1:{server.server_port}"
        made_up = dict.fromkeys(("client_id", "client_secret", "refresh_token"), "none")
        made_up["type"] = "external_account_authorized_user"
        json.dump(made_up | {"token_url": f"http://{address}/token"}, file)
        file.flush()
        variables = {
            "GOOGLE_APPLICATION_CREDENTIALS": file.name,
            "STORAGE_EMULATOR_HOST": f"http://{address}",  # makes clients anonymous
            "GCE_METADATA_HOST": address,
            "GCE_METADATA_IP": address,
        }
        with environment(("GOOGLE_", "GCE_"), variables):
            pytest.importorskip("google.cloud.storage")
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield server
            finally:
                server.shutdown()
