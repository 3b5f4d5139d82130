"""Test what stores in buckets add: parts, few requests, and their errors."""

import itertools
import os
import shutil
import threading
import time
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from asynchrony import bucket_servers

from bagua_jax.asynchrony import S3, Unreachable, _buckets, _google, open_store, s3

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with bucket_servers.s3(tmp_path_factory.mktemp("s3")) as client:
        yield client


@pytest.fixture
def google():
    with bucket_servers.google() as server:
        yield server


def test_both_servers_together_leave_no_client_a_reason_to_search(client, google):
    assert os.environ.items() >= bucket_servers.NO_SEARCH.items()
    assert os.environ["AWS_ACCESS_KEY_ID"] == "islands"
    for name in ("AWS_ENDPOINT_URL", "STORAGE_EMULATOR_HOST"):
        assert os.environ[name].startswith("http://127.0.0.1:")


def keys(client, prefix):
    found = client.list_objects_v2(Bucket="runs", Prefix=prefix).get("Contents", ())
    return [each["Key"] for each in found]


def limited(url, largest):
    """Open a store whose server refuses PUTs above a size, as S3 does above 5 GB."""
    store = S3(url)

    def refuse(params, **_):
        if len(params["Body"]) > largest:
            error = {"Error": {"Code": "EntityTooLarge"}}
            raise store._client.exceptions.ClientError(error, "PutObject")

    store._client.meta.events.register("provide-client-params.s3.PutObject", refuse)
    return store


@pytest.mark.release
@pytest.mark.parametrize("known_limit", [True, False])
def test_a_blob_above_one_put_is_written_once_in_parts(client, tmp_path, known_limit):
    url, mine, yours = f"s3://runs/{tmp_path.name}", *map(os.urandom, [5_000_001] * 2)
    one, other = limited(url, 2**21), limited(url, 2**20)
    if known_limit:
        one._largest = 2**21
    assert one.put("a/0", mine, once=True) and one.put("a/1", yours)
    stored = keys(client, f"{tmp_path.name}/")
    assert not other.put("a/0", yours, once=True)
    assert other.put("a/0", mine, once=True) and one.put("a/0", mine, once=True)
    racer = S3(url)  # it looked before the first blob was there
    racer._largest, racer._list = 2**21, lambda prefix: []
    assert not racer.put("a/0", yours, once=True)
    assert keys(client, f"{tmp_path.name}/") == stored  # losers removed their parts
    assert S3(url).get("a/0") == mine
    assert other.names("a") == ["0", "1"] and other.names("") == ["written_once"]
    S3(url).drop("a/0")
    assert other.get_all(["a/0", "a/1"]) == [None, yours]
    other.drop("a/1")
    assert keys(client, f"{tmp_path.name}/") == [f"{tmp_path.name}/written_once"]


def test_a_blob_that_looks_like_a_list_of_parts_is_read_as_it_was_written(client):
    store, data = S3("s3://runs/similar"), s3._IN_PARTS + b"0-1 1"
    assert store.put("a", data) and store.get("a") == data


def test_a_server_that_refuses_every_size_is_reported(client):
    with pytest.raises(ValueError, match="EntityTooLarge"):
        limited("s3://runs/small", 1000).put("a", bytes(3_000_000))


def test_a_write_carries_only_the_checksum_that_all_servers_know(client):
    store, sent = S3("s3://runs/checksums"), []
    note = lambda request, **_: sent.extend(map(str.lower, request.headers))  # noqa: E731
    store._client.meta.events.register("before-send.s3", note)
    store.put("a", b"mine"), store.get("a")
    assert "content-md5" in sent
    assert not [x for x in sent if "checksum" in x or x == "x-amz-trailer"]


def test_a_failed_request_to_s3_is_sent_once(client):
    from botocore.exceptions import EndpointConnectionError

    store, sent = S3("s3://runs/once"), []

    def fail(request, **_):
        sent.append(request)
        raise EndpointConnectionError(endpoint_url=request.url)

    store._client.meta.events.register("before-send.s3", fail)
    with pytest.raises(Unreachable):
        store.get("a")
    assert len(sent) == 1


@pytest.mark.parametrize("bucket", ["runs--usw2-az1--x-s3", "runs--usw2-az1--xa-s3"])
def test_a_directory_bucket_is_refused(client, bucket):
    with pytest.raises(ValueError, match="directory bucket .* general purpose"):
        S3(f"s3://{bucket}/a", client)


def test_s3_errors_name_a_missing_bucket_and_a_wrong_key(client, monkeypatch):
    with pytest.raises(ValueError, match="NoSuchBucket"):
        open_store("s3://missing/run").get("facts")
    if shutil.which("minio"):  # moto accepts every key
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        with pytest.raises(ValueError, match=r"SignatureDoesNotMatch.*the credentials"):
            open_store("s3://runs").get("facts")


@pytest.mark.parametrize(
    ("statuses", "error", "why"),
    [
        ((200, 200), ValueError, "ignores If-None-Match"),
        ((200, 412, 409), Unreachable, "s3://runs/a"),
        ((412, 503), Unreachable, "^s3://runs/a"),
        ((412, 507), Unreachable, r"\[Errno 28\] s3://runs/a"),  # learners make room
        ((412, 403), ValueError, "the credentials"),
    ],
)
def test_failed_conditional_s3_writes_raise_the_matching_error(
    client, statuses, error, why
):
    from botocore.stub import ANY, Stubber

    asked = {"Bucket": "runs", "IfNoneMatch": "*"}
    asked |= dict.fromkeys(("Key", "Body", "ContentMD5"), ANY)
    with Stubber(client) as server:
        for status in statuses:
            if status == 200:
                server.add_response("put_object", {}, asked)
            else:
                server.add_client_error("put_object", http_status_code=status)
        with pytest.raises(error, match=why):
            S3("s3://runs/a", client).put("round", b"mine", once=True)
        server.assert_no_pending_responses()


@pytest.mark.parametrize(
    ("status", "error"), [(429, Unreachable), (503, Unreachable), (403, ValueError)]
)
def test_googles_errors_are_temporary_or_name_the_cure(google, status, error):
    store = open_store("gs://runs/a")
    calls = store.get, store.names, store.drop, lambda name: store.put(name, b"")
    for call in calls:
        google.faults.append(status)
        with pytest.raises(error, match="gs://runs/a"):
            call("x")
        call("x")


@pytest.mark.release_except("503")
@pytest.mark.parametrize("status", [404, 410, 499, 503])
def test_an_upload_that_google_has_lost_starts_again(google, status):
    store, data = open_store("gs://runs/a"), os.urandom(9 << 20)
    google.chunk_faults.append(status)
    with pytest.raises(Unreachable, match=str(status)):
        store.put("move", data, once=True)
    assert store.put("move", data, once=True) and store.get("move") == data
    assert not store.put("move", data[::-1], once=True)


@pytest.mark.parametrize("size", [10, 9 << 20], ids=["at once", "resumable"])
def test_an_upload_that_google_finds_damaged_is_sent_again(google, size):
    store, data = open_store("gs://runs/a"), os.urandom(size)
    google.damaged = 1
    with pytest.raises(Unreachable, match="CRC32C"):
        store.put("move", data)
    assert "a/move" not in google.objects
    assert store.put("move", data) and store.get("move") == data
    google.faults.append(400)
    with pytest.raises(ValueError, match="Check the bucket"):
        store.put("other", b"")


def test_a_heartbeat_waits_for_googles_limit_of_writes_per_name(google, monkeypatch):
    monkeypatch.setattr(_google, "_REWRITE_S", 0.0)
    store = open_store("gs://runs/a")
    store.put("beat", b"1")
    google.faults.append(429)
    assert store.put("beat", b"2") and google.objects["a/beat"] == b"2"


@pytest.mark.parametrize(
    ("has_worked", "is_of_network", "error"),
    [(True, True, Unreachable), (False, True, ValueError), (True, False, ValueError)],
)
def test_a_failed_renewal_of_googles_token(google, has_worked, is_of_network, error):
    from google.auth import credentials, exceptions

    class MadeUp(credentials.Credentials):
        fails = True

        def refresh(self, request):
            if self.fails:
                cause = exceptions.TransportError("503") if is_of_network else None
                raise exceptions.RefreshError() from cause
            self.token = "made-up"

    store = open_store("gs://runs/a")
    if has_worked:
        store.put("beat", b"1")
    store._objects.client._http.credentials = MadeUp()
    with pytest.raises(error):
        store.put("beat", b"2")
    MadeUp.fails = False
    assert store.put("beat", b"2")


def test_failed_downloads_and_renewals_of_tokens_are_temporary_in_s3(client):
    from botocore.exceptions import CredentialRetrievalError
    from botocore.response import StreamingBody
    from urllib3 import exceptions

    mocked = mock.Mock(exceptions=client.exceptions)
    store, raw = S3("s3://runs/a", mocked), mock.Mock()
    mocked.get_object.return_value = {"Body": StreamingBody(raw, 1)}
    no_token = CredentialRetrievalError(provider="made-up", error_msg="503")
    raw.read.side_effect = no_token
    with pytest.raises(ValueError, match="the credentials"):  # they never worked
        store.get("move")
    store.put("move", b"1")
    for error in (
        exceptions.SSLError("bad record mac"),
        exceptions.ProtocolError("cut"),
        exceptions.ReadTimeoutError(None, "", "stalled"),
        ConnectionResetError(),
        no_token,
    ):
        raw.read.side_effect, store._retry_at = error, 0.0
        with pytest.raises(Unreachable):
            store.get("move")


def test_a_retry_sends_only_the_missing_parts(client):
    store, data, sent = S3("s3://runs/retry"), os.urandom(5_000_000), []
    store._largest, put = 2**20, store._put

    def fail_once(key, *rest):
        sent.append(key)
        if key.endswith(".4") and sent.count(key) == 1:
            raise ConnectionResetError
        return put(key, *rest)

    store._put = fail_once
    with pytest.raises(Unreachable):
        store.put("a", data)
    assert store.put("a", data) and store.get("a") == data
    assert len(sent) == 5 + 1 + 1  # the parts, the last one again, and their list


def test_a_google_server_that_cannot_be_used_is_reported(google):
    with pytest.raises(ValueError, match=r"no such bucket.*Check the bucket"):
        open_store("gs://missing/a").names("")
    with pytest.raises(ValueError, match="url must be gs://BUCKET/PREFIX"):
        open_store("gs:///a")
    google.is_conditional = False
    with pytest.raises(ValueError, match="ignores ifGenerationMatch"):
        open_store("gs://runs/a").put("round", b"mine", once=True)
    google.shutdown(), google.server_close()
    with pytest.raises(Unreachable):
        open_store("gs://runs/a").get("round")


def test_the_heartbeats_of_many_learners_are_read_at_the_same_time(google):
    store, together = open_store("gs://runs/a"), threading.Barrier(32, timeout=60)
    store._read = lambda key: (together.wait(), key)[1]
    assert store.get_all([*map(str, range(64))]) == [f"a/{k}" for k in range(64)]


@pytest.fixture
def clock(monkeypatch):
    """Let stores in buckets sleep without taking time."""

    def sleep(seconds):
        clock.now += seconds

    clock = SimpleNamespace(now=time.monotonic(), sleep=sleep)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(_buckets, "time", clock)
    return clock


def test_waiting_backs_off_across_calls_and_is_quick_again_after_a_write(google, clock):
    store, lists = open_store("gs://runs/a"), []
    store._list = lambda prefix: lists.append(clock.now) or []
    for _ in range(100):  # as a learner waits: a call for each heartbeat
        assert store.names("0", [], 1.25) == []
    assert np.diff(lists)[-50:] == pytest.approx(1.25) and len(lists) < 150
    lists.clear()
    store.put("0/move", b"")
    store.names("0", [], 600.0)
    pauses = np.diff(lists)
    assert (pauses[0], max(pauses)) == pytest.approx((0.05, 2.0))


def test_retries_back_off_while_a_server_is_overloaded(google, clock):
    store, tries = open_store("gs://runs/a"), []
    google.faults.extend([503] * 30)
    for _ in range(30):
        with pytest.raises(Unreachable):
            store.get("x")
        tries.append(clock.now)
    pauses = [after - before for before, after in itertools.pairwise(tries)]
    assert pauses[0] <= 0.11 and all(3.99 <= x <= 8.01 for x in pauses[-8:])
    store.get("x")
    recovered = clock.now
    store.get("x")
    assert clock.now == recovered
