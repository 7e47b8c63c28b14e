"""Counting keys, reading a TTL and deleting a prefix."""

import math

import pytest
from quorate_client import Client


def test_a_prefix_is_counted_and_deleted_across_pages(
    url: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate_client._async.COUNT_KEYS", 4)
    monkeypatch.setattr("quorate_client._async.DELETE_KEYS", 4)
    with Client(url) as client:
        bucket = client.bucket("client-test")
        for number in range(10):
            bucket.put(f"{key}/a+b {number}", "x")
        bucket.put(f"{key}0", "kept")
        assert bucket.count(f"{key}/") == 10
        assert bucket.delete_prefix(f"{key}/") == 10
        assert bucket.delete_prefix(f"{key}/") == 0
        assert list(bucket.keys(key)) == [f"{key}0"]
        with pytest.raises(ValueError, match="prefix is empty"):
            bucket.delete_prefix("")


def test_the_ttl_tells_missing_keys_from_lasting_ones(url: str, key: str) -> None:
    with Client(url) as client:
        bucket = client.bucket("client-test")
        assert bucket.ttl(key) is None
        bucket.put(key, "x")
        assert bucket.ttl(key) == math.inf
        bucket.expire(key, "1h")
        assert 3000 < (bucket.ttl(key) or 0) <= 3601
