"""A store in a bucket of Google Cloud Storage."""

import collections
import contextlib
import functools
import io
import time
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus
from http.client import HTTPException
from typing import Any

from bagua_jax._internal.system import extras
from bagua_jax.asynchrony import _buckets
from bagua_jax.asynchrony._buckets import AT_ONCE, TEMPORARY, Bucket

_ONE_TRY: Any = {"retry": None}  # the caller retries, and says that it does
_REWRITE_S = 1.0  # Google allows one write to an object in this time


class GoogleBucket(Bucket):
    """A store in a bucket of Google's. A match of generation 0 decides who wrote first.

    Google's client finds the credentials: those of the virtual machine, of
    ``gcloud auth application-default login``, or in ``GOOGLE_APPLICATION_CREDENTIALS``.
    With ``STORAGE_EMULATOR_HOST`` it uses that server, and no credentials.

    Args:
        url: ``gs://BUCKET/PREFIX``. The bucket must exist.

    Raises:
        ImportError: if google-cloud-storage is not installed.
        ValueError: if the URL has no bucket, or there are no credentials. The methods
            raise it if the server refuses a request, or ignores ``ifGenerationMatch``.
    """

    def __init__(self, url: str):
        super().__init__(url, "gs", "ifGenerationMatch")
        try:
            from google.cloud.storage import Client
        except ModuleNotFoundError as error:
            error.name = "google"  # other packages may have installed a part of it
            raise ImportError(extras.missing(error, "A gs:// store")) from None
        with self._translate_errors():
            client: Any = Client(project=None)
        for adapter in client._http.adapters.values():  # it keeps 10 connections
            adapter.init_poolmanager(1, 2 * AT_ONCE)
            adapter.send = functools.partial(_send_at_any_speed, adapter.send)
        self._objects = client.bucket(self._bucket)
        self._last_written = collections.deque[str](maxlen=AT_ONCE)

    def _write(self, key: str, data: bytes, once: bool) -> bool:
        from google.api_core.exceptions import PreconditionFailed, TooManyRequests

        upload = functools.partial(
            self._objects.blob(key).upload_from_string,
            bytes(data),
            "application/octet-stream",
            if_generation_match=0 if once else None,
            **_ONE_TRY,
        )
        try:
            try:
                upload()
            except TooManyRequests:
                if key not in self._last_written:
                    raise
                time.sleep(_REWRITE_S)
                upload()
        except PreconditionFailed:
            if not once:
                raise
            return False
        self._last_written.append(key)
        return True

    def _read(self, key: str) -> bytes | None:
        from google.api_core.exceptions import NotFound

        with contextlib.suppress(NotFound):
            return self._objects.blob(key).download_as_bytes(**_ONE_TRY)
        return None

    def _list(self, prefix: str) -> list[str]:
        found = self._objects.list_blobs(
            prefix=prefix, delimiter="/", fields="items(name),nextPageToken", **_ONE_TRY
        )
        return [blob.name for blob in found]

    def _delete(self, keys: Sequence[str]) -> None:
        from google.api_core.exceptions import NotFound

        for key in keys:
            with contextlib.suppress(NotFound):
                self._objects.delete_blob(key, **_ONE_TRY)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from google.api_core.exceptions import GoogleAPIError
        from google.auth import exceptions as auth
        from google.cloud.storage.exceptions import DataCorruption
        from urllib3.exceptions import HTTPError

        # The errors of the package requests are OSErrors.
        transport = OSError, HTTPException, HTTPError, auth.TransportError
        network = *transport, DataCorruption
        try:
            yield
        except (*network, GoogleAPIError, auth.GoogleAuthError) as error:
            status = getattr(error, "code", None)
            if (
                isinstance(error, network)
                or status in TEMPORARY
                or getattr(error, "retryable", False)
                or _is_lost_upload(error)
                or _is_damaged_upload(error)
                # Credentials wrap the errors of the server that renews their token.
                or (self._has_worked and isinstance(error.__cause__, transport))
            ):
                raise self._unreachable(error, status) from error
            raise ValueError(
                f"GoogleBucket: cannot use {self._url}: {str(error).rstrip('.')}. "
                "Check the bucket, and that the credentials may read, write and list."
            ) from error


def _send_at_any_speed(send: Callable, request: Any, **options: Any) -> Any:
    """Send a request that times out only if it stalls.

    urllib3 allows one connect timeout for all of a body of bytes, but one for each
    block of a file.
    """
    size = 0
    if isinstance(request.body, bytes):
        size, request = len(request.body), request.copy()
        request.body = io.BytesIO(request.body)
    timeout = _buckets.SILENCE_S, _buckets.reply_s(size)
    return send(request, **options | {"timeout": timeout})


def _is_damaged_upload(error: Exception) -> bool:
    """Return whether the server has refused data that differ from their checksum.

    It has no status of its own for that.
    """
    is_refused = getattr(error, "code", None) == HTTPStatus.BAD_REQUEST
    return is_refused and any(name in str(error) for name in ("CRC32C", "MD5"))


def _is_lost_upload(error: Exception) -> bool:
    """Return whether the server has lost a resumable upload, which must start again."""
    request = getattr(getattr(error, "response", None), "request", None)
    status = getattr(error, "code", None)
    is_chunk = getattr(request, "method", "") == "PUT"
    return status == HTTPStatus.GONE or (status == HTTPStatus.NOT_FOUND and is_chunk)
