"""A store in a bucket of S3, or of an S3-compatible server.

A blob that is too large for one PUT is stored as objects ``.parts/NAME.DIGEST.K``,
where NAME and DIGEST are hashes of its name and data. Its own object is written last,
and names the parts. Unlike a multipart upload, this leaves the decision of who wrote
first to a conditional PUT, which the store has tried on this server.
"""

import base64
import contextlib
import hashlib
import io
import os
from collections.abc import Iterator, Sequence
from http.client import HTTPException
from ssl import SSLError
from typing import Any

from bagua_jax._internal.system import extras
from bagua_jax.asynchrony import _buckets
from bagua_jax.asynchrony._buckets import AT_ONCE, TEMPORARY, Bucket, at_once

__all__ = ["S3"]

_LARGEST_PUT = 5 * 10**9  # bytes; a server that refuses them lowers the limit
_PART_BYTES = 2**20, 2**26  # the smallest limit that is tried, and the usual part
_PARTS_AT_ONCE = 4
_PARTS = ".parts/"  # no blob can have this name
_IN_PARTS = b"This blob is in parts, which bagua-jax 0.3 cannot read: "
_DIRECTORY_BUCKETS = "--x-s3", "--xa-s3"  # endings of buckets and access points
_PRECONDITION_FAILED, _TOO_LARGE = 412, 413
# S3 sends these errors with status 400.
_STATUS_OF_CODE = {
    "RequestTimeout": 408,
    "BadDigest": 408,
    "IncompleteBody": 408,
    "EntityTooLarge": _TOO_LARGE,
}


class S3(Bucket):
    """A store in an S3 bucket. ``If-None-Match`` decides which write came first.

    A blob above 5 GB, or above a lower limit of the server, is stored in parts. Each
    write carries ``Content-MD5``; the newer checksums, which many compatible servers
    refuse, are sent only if ``AWS_REQUEST_CHECKSUM_CALCULATION`` asks for them.

    Args:
        url: ``s3://BUCKET/PREFIX``. The bucket must exist.
        client: an S3 client of boto3. By default boto3 finds the server and the
            credentials, for example in ``AWS_ENDPOINT_URL``, ``AWS_ACCESS_KEY_ID`` and
            ``AWS_SECRET_ACCESS_KEY``.

    Raises:
        ImportError: if boto3 is not installed.
        ValueError: if the URL has no bucket, or a directory bucket. The methods raise
            it if the server refuses a request, or ignores ``If-None-Match``.
    """

    def __init__(self, url: str, client: Any = None):
        super().__init__(url, "s3", "If-None-Match")
        if self._bucket.endswith(_DIRECTORY_BUCKETS):
            raise ValueError(
                f"S3: {self._bucket} is a directory bucket (S3 Express One Zone), "
                "which takes no Content-MD5, and lists only whole folders. Use a "
                "general purpose bucket."
            )
        self._largest = _LARGEST_PUT
        try:
            import boto3
            from botocore.config import Config
        except ModuleNotFoundError as error:
            raise ImportError(extras.missing(error, "S3")) from None
        checksums = {
            name: os.environ.get(f"AWS_{name.upper()}", "when_required")
            for name in ("request_checksum_calculation", "response_checksum_validation")
        }
        with self._translate_errors():
            config = Config(
                connect_timeout=_buckets.SILENCE_S,  # also for each block that is sent
                read_timeout=_buckets.SILENCE_S,
                retries={"total_max_attempts": 1},
                max_pool_connections=2 * AT_ONCE,
                **checksums,
            )
            self._client: Any = client or boto3.Session().client("s3", config=config)
        if not client:
            event = "provide-client-params.s3.PutObject"
            self._client.meta.events.register(event, _wait_for_slow_link)

    def _write(self, key: str, data: bytes, once: bool) -> bool:
        while True:
            in_parts = len(data) > self._largest or data[: len(_IN_PARTS)] == _IN_PARTS
            size = min(self._largest, _PART_BYTES[1]) if in_parts else len(data)
            try:
                if in_parts:
                    return self._write_parts(key, data, once, size)
                return self._put(key, data, once)
            except self._client.exceptions.ClientError as error:
                if _http_status(error) != _TOO_LARGE or size <= _PART_BYTES[0]:
                    raise
                self._largest = max(size // 2, _PART_BYTES[0])

    def _write_parts(self, key: str, data: bytes, once: bool, size: int) -> bool:
        if once and key in self._list(key):  # spare the upload
            return False
        digest, starts = f"{_hash(data)}-{size}", range(0, len(data), size)
        parts = self._part_keys(key, digest, len(starts))
        sent = {*self._list(self._parts_of(key))}  # by an earlier try
        at_once(
            lambda k: self._put(parts[k], data[k * size : (k + 1) * size], False),
            [k for k, part in enumerate(parts) if part not in sent],
            _PARTS_AT_ONCE,
        )
        index = _IN_PARTS + f"{digest} {len(parts)}".encode()
        if self._put(key, index, once) or self._get(key) == index:
            return True
        for part in parts:  # another program was first
            self._client.delete_object(Bucket=self._bucket, Key=part)
        return False

    def _read(self, key: str) -> bytes | None:
        found = self._get(key)
        if found is None or not found.startswith(_IN_PARTS):
            return found
        digest, count = found.removeprefix(_IN_PARTS).decode().split()
        parts, whole = self._part_keys(key, digest, int(count)), io.BytesIO()
        for first in range(0, len(parts), _PARTS_AT_ONCE):
            for data in at_once(self._get, parts[first : first + _PARTS_AT_ONCE]):
                if data is None:  # the blob was deleted meanwhile
                    return None
                whole.write(data)
        return whole.getvalue()

    def _list(self, prefix: str) -> list[str]:
        pages = self._client.get_paginator("list_objects_v2").paginate(
            Bucket=self._bucket, Prefix=prefix, Delimiter="/"
        )
        return [each["Key"] for page in pages for each in page.get("Contents", ())]

    def _delete(self, keys: Sequence[str]) -> None:
        owners = tuple(map(self._parts_of, keys))
        parts = [x for x in self._list(self._prefix + _PARTS) if x.startswith(owners)]
        for key in (*keys, *parts):
            self._client.delete_object(Bucket=self._bucket, Key=key)

    def _parts_of(self, key: str) -> str:
        """Return the prefix of a blob's parts; it is the same in a copy of the run."""
        return (
            f"{self._prefix}{_PARTS}{_hash(key.removeprefix(self._prefix).encode())}."
        )

    def _part_keys(self, key: str, digest: str, count: int) -> list[str]:
        return [f"{self._parts_of(key)}{digest}.{k}" for k in range(count)]

    def _put(self, key: str, data: bytes, once: bool) -> bool:
        md5 = hashlib.md5(data, usedforsecurity=False).digest()
        try:
            self._client.put_object(
                Bucket=self._bucket,
                Key=key,
                Body=data,
                ContentMD5=base64.b64encode(md5).decode(),
                **({"IfNoneMatch": "*"} if once else {}),
            )
        except self._client.exceptions.ClientError as error:
            if _http_status(error) != _PRECONDITION_FAILED:
                raise
            return False
        return True

    def _get(self, key: str) -> bytes | None:
        try:
            return self._client.get_object(Bucket=self._bucket, Key=key)["Body"].read()
        except self._client.exceptions.NoSuchKey:
            return None

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from botocore import exceptions as exc
        from urllib3.exceptions import HTTPError

        # In a download, botocore does not wrap all errors, such as those of TLS.
        unwrapped = HTTPError, HTTPException, ConnectionError, TimeoutError, SSLError
        network = exc.ConnectionError, exc.HTTPClientError, exc.IncompleteReadError
        damaged = exc.ChecksumError, exc.FlexibleChecksumError
        renewal = exc.CredentialRetrievalError, exc.MetadataRetrievalError
        try:
            yield
        except (exc.ClientError, exc.BotoCoreError, *unwrapped) as error:
            if (
                isinstance(error, (*unwrapped, *network, *damaged))
                or _http_status(error) in TEMPORARY
                or (self._has_worked and isinstance(error, renewal))
            ):
                raise self._unreachable(error, _http_status(error)) from error
            raise ValueError(
                f"S3: cannot use {self._url}: {str(error).rstrip('.')}. Check the "
                "bucket, AWS_ENDPOINT_URL and the credentials."
            ) from error


def _wait_for_slow_link(params: dict, context: dict, **_: Any) -> None:
    """Set the timeout for the reply to a PUT. Old versions of botocore ignore it."""
    context["read_timeout"] = _buckets.reply_s(len(params["Body"]))


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _http_status(error: Exception) -> int | None:
    response = getattr(error, "response", None) or {}
    status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return _STATUS_OF_CODE.get(response.get("Error", {}).get("Code"), status)
