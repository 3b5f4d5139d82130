"""A store in a bucket of S3, or of an S3-compatible server."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from bagua_jax._internal import extras
from bagua_jax.asynchrony.stores import Unreachable, checked, until_changed

__all__ = ["S3"]

# Shortest and longest pause between two requests that list blobs. The pauses are long
# because providers charge for each such request.
_POLL_INTERVALS_S = 0.05, 1.0
_RETRYABLE = {408, 409, 429, 500, 502, 503, 504, 507}  # 409: concurrent writes
_PRECONDITION_FAILED = 412
_PROBE = "written_once"


class S3:
    """A store in an S3 bucket. ``If-None-Match`` decides which write came first.

    A blob is written in one request, so it is limited to 5 GB on Amazon S3. If a
    learner's message is larger, split the model with the island's ``fragments``
    argument.

    Args:
        url: ``s3://BUCKET/PREFIX``. The bucket must exist.
        client: an S3 client of boto3. By default boto3 finds the server and the
            credentials, for example in ``AWS_ENDPOINT_URL``, ``AWS_ACCESS_KEY_ID`` and
            ``AWS_SECRET_ACCESS_KEY``.

    Raises:
        ImportError: if boto3 is not installed.
        ValueError: if the URL has no bucket. The methods raise it if the server refuses
            a request, or ignores ``If-None-Match``.
    """

    def __init__(self, url: str, client: Any = None):
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        if not url.startswith("s3://") or not self._bucket:
            raise ValueError(f"S3: url must be s3://BUCKET/PREFIX, got {url!r}.")
        self._url, self._prefix = url, f"{prefix.strip('/')}/".lstrip("/")
        self._is_probed = False
        try:
            import boto3
            from botocore.config import Config
        except ModuleNotFoundError as error:
            raise ImportError(extras.missing(error, "S3")) from None
        config = Config(connect_timeout=5, read_timeout=30, retries={"max_attempts": 1})
        with self._translate_errors():
            self._client: Any = client or boto3.Session().client("s3", config=config)

    def put(self, name: str, data: bytes, once: bool = False) -> bool:
        """Write a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        with self._translate_errors():
            if not once:
                self._client.put_object(**self._location(name), Body=data)
                return True
            self._require_conditional_writes()
            return self._put_new(name, data) or self.get(name) == data

    def get(self, name: str) -> bytes | None:
        """Read a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        with self._translate_errors():
            try:
                return self._client.get_object(**self._location(name))["Body"].read()
            except self._client.exceptions.NoSuchKey:
                return None

    def names(
        self, place: str, known: Sequence[str] | None = None, wait_s: float = 0.0
    ) -> list[str]:
        """List blob names; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        prefix = f"{self._prefix}{checked(place)}/" if place else self._prefix

        def list_names() -> list[str]:
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=prefix, Delimiter="/"
            )
            keys = (x["Key"] for page in pages for x in page.get("Contents", ()))
            return sorted(key.removeprefix(prefix) for key in keys if key != prefix)

        with self._translate_errors():
            return until_changed(list_names, known, wait_s, _POLL_INTERVALS_S)

    def drop(self, name: str) -> None:
        """Delete a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        with self._translate_errors():
            self._client.delete_object(**self._location(name))

    def _location(self, name: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + checked(name)}

    def _put_new(self, name: str, data: bytes) -> bool:
        try:
            self._client.put_object(**self._location(name), Body=data, IfNoneMatch="*")
        except self._client.exceptions.ClientError as error:
            if _http_status(error) != _PRECONDITION_FAILED:
                raise
            return False
        return True

    def _require_conditional_writes(self) -> None:
        """Reject a server that ignores If-None-Match: learners would diverge."""
        if not self._is_probed and all(self._put_new(_PROBE, b"yes") for _ in range(2)):
            raise ValueError(
                f"S3: the server of {self._url} ignores If-None-Match, so it cannot "
                "decide which learner wrote a record first. Use a server with "
                "conditional writes, or `bagua-jax hub`."
            )
        self._is_probed = True

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Raise ``Unreachable`` for temporary errors, and ``ValueError`` for others."""
        from botocore import exceptions as exc

        network = exc.ConnectionError, exc.HTTPClientError, exc.IncompleteReadError
        try:
            yield
        except (exc.ClientError, exc.BotoCoreError) as error:
            if isinstance(error, network) or _http_status(error) in _RETRYABLE:
                raise Unreachable(f"{self._url}: {error}") from error
            raise ValueError(
                f"S3: cannot use {self._url}: {str(error).rstrip('.')}. Check the "
                "bucket, AWS_ENDPOINT_URL and the credentials."
            ) from error


def _http_status(error: Exception) -> int | None:
    response = getattr(error, "response", {})
    if response.get("Error", {}).get("Code") == "RequestTimeout":  # S3 sends it as 400
        return 408
    return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
