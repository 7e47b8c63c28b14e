"""The client with a real cluster."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from interception import hooked
from quorate_client import (
    BatchError,
    BatchOperation,
    BucketNotFoundError,
    Client,
    ConditionError,
    ProblemError,
    Session,
    SiblingsError,
)

BUCKET = "client-test"


def adding(*items: str) -> Callable[[list[list[str]]], list[str]]:
    """Merges siblings, and adds these items."""
    return lambda siblings: sorted({*items}.union(*siblings))


def test_each_kind_of_value_is_returned_as_it_was_put(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    values: list[tuple[Any, str]] = [
        ("milk and ümlauts", "text/plain; charset=utf-8"),
        (b"\x00\xff", "application/octet-stream"),
        ({"name": "Ada", "langs": ["en", None, 1.5]}, "application/json"),
        ("x" * 100_000, "text/plain; charset=utf-8"),
    ]
    for value, content_type in values:
        context = bucket.get(key).context
        put = bucket.put_json if isinstance(value, dict) else bucket.put
        put(key, value, context=context, meta={"Author": "Zoë"}, w="all")
        found = bucket.get(key, r=2).one()
        assert found is not None
        read: Any = found.data
        if isinstance(value, str):
            read = found.text()
        elif isinstance(value, dict):
            read = found.json()
        assert read == value
        assert (found.content_type, found.meta) == (content_type, {"author": "Zoë"})


@pytest.mark.parametrize("end", ["", "/", "a//b/../ü & +?#%2F", ".", "..", "/.."])
def test_keys_may_have_any_characters(client: Client, key: str, end: str) -> None:
    bucket = client.bucket(f"{BUCKET}/{end}")
    name = end or key
    bucket.put(name, key, context=bucket.get(name).context)
    found = bucket.get(name).one()
    assert found and found.text() == key
    assert name in list(bucket.keys())


def test_an_absent_key_has_no_value(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    found = bucket.get(key)
    assert not found and found.one() is None
    assert bucket.get_json(key) is None
    # A value that is created after the get stays beside one that is put with its context.
    bucket.put(key, "first")
    bucket.put(key, "second", context=found.context)
    assert len(bucket.get(key).siblings) == 2


def test_a_second_put_replaces_the_first(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    bucket.put_json(key, {"title": "countess"})
    bucket.put_json(key, {"title": "baroness"})
    assert bucket.get_json(key) == {"title": "baroness"}


def test_siblings_are_kept_until_their_context_replaces_them(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    before = bucket.get(key).context
    bucket.put_json(key, ["milk"], context=before)
    bucket.put_json(key, ["eggs"], context=before, ttl="1h", meta={"from": "phone"})
    with pytest.raises(SiblingsError) as raised:
        bucket.get_json(key)
    found = raised.value.entry
    assert sorted(value.json() for value in found.siblings) == [["eggs"], ["milk"]]
    assert {value.meta.get("from") for value in found.siblings} == {None, "phone"}
    assert bucket.get_json(key, resolve=adding()) == ["eggs", "milk"]

    # This value was written after the get. So the context does not cover it.
    bucket.put_json(key, ["tea"], context=before)
    bucket.put_json(key, ["milk", "eggs"], context=found.context)
    both = [value.json() for value in bucket.get(key).siblings]
    assert sorted(both) == [["milk", "eggs"], ["tea"]]
    bucket.delete(key, context=bucket.get(key).context)
    assert not bucket.get(key)


def test_ranges_and_multi_gets_resolve_siblings(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    for suffix, value in [("a", 1), ("a", 2), ("b", 5)]:
        bucket.put_json(key + suffix, value, context="none")
    for first, second in (bucket.range(key), bucket.get_all([key + "a", key + "b"]).values()):
        assert (first.json(resolve=sum), second.json(resolve=sum), second.text()) == (3, 5, "5")
        with pytest.raises(SiblingsError):
            first.text()


def test_inapplicable_arguments_are_errors(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    person = client.bucket(f"{BUCKET}-maps").ensure(kind="map").map(key)
    calls: list[Callable[[], object]] = [
        lambda: list(bucket.range(key, sloppy=True)),
        lambda: bucket.update_json(key, len, ttl=60, ttl_if_new=60),
        lambda: bucket.put(key, "x", if_absent=True, if_present=True),
        lambda: person.update({"name": "Ada"}),
        lambda: person.remove("name"),
    ]
    for call in calls:
        with pytest.raises(ProblemError) as raised:
            call()
        assert raised.value.status in (400, 422)


def test_equal_siblings_count_as_one_value(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    before = bucket.get(key).context
    for _ in range(2):
        bucket.put_json(key, 1, context=before)
    assert len(bucket.get(key).siblings) == 2
    assert bucket.get_json(key) == 1


def test_a_value_expires(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    for ttl in (3600, timedelta(hours=1), "1h"):
        bucket.put(key, "x", ttl=ttl, context=bucket.get(key).context)
        found = bucket.get(key).one()
        assert found and found.expires
        left = found.expires - datetime.now(timezone.utc)
        assert timedelta(minutes=50) < left < timedelta(minutes=70)


def test_a_touch_keeps_a_value_for_longer(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    assert not bucket.get(key, touch="1h") and not bucket.expire(key, "1h")
    bucket.put_json(key, 1, ttl="1h")
    first = bucket.get(key).one()
    assert first and first.expires
    assert bucket.get_json(key, touch="30m") == 1
    bucket.put_json(key, 2, ttl_if_new="2h")
    same = bucket.get(key).one()
    assert same and same.expires == first.expires
    later = bucket.get(key, touch=timedelta(hours=2)).one()
    assert later and later.expires and later.expires > first.expires
    assert bucket.expire(key, "1h", extend_only=True)
    last = bucket.get(key).one()
    assert last and last.expires == later.expires
    assert bucket.persist(key, w="all")
    last = bucket.get(key).one()
    assert last and last.expires is None


def test_counters_sets_and_maps_expire(client: Client, key: str) -> None:
    bucket = client.bucket(f"{BUCKET}-sets").ensure(kind="set")
    bucket.set(key).add("a", ttl_if_new="1h")
    first = bucket.get_crdt(key)
    bucket.set(key).add("b", ttl_if_new="2h")
    second = bucket.get_crdt(key)
    assert first and first.expires and second and second.expires == first.expires
    assert [entry.expires for entry in bucket.range(key)] == [first.expires]
    assert bucket.set(key).get(touch="2h") == {"a", "b"}
    third = bucket.set(key).add("c", return_body=True)
    assert third and third.expires and third.expires > first.expires
    assert bucket.expire(key, "1h")
    bucket.set(key).add("d", ttl="none")
    last = bucket.get_crdt(key)
    assert last and last.value == ["a", "b", "c", "d"] and last.expires is None


def test_conditions(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    bucket.put(key, "1", if_absent=True)
    with pytest.raises(ConditionError) as raised:
        bucket.put(key, "2", if_absent=True)
    assert not raised.value.is_outcome_unknown and not raised.value.is_retryable
    first = bucket.get(key).one()
    assert first and first.text() == "1"
    bucket.put(key, "2", if_match=first.dot)
    with pytest.raises(ConditionError):
        bucket.put(key, "3", if_match=first.dot)
    with pytest.raises(ConditionError):
        bucket.delete(key, if_match=first.dot)
    bucket.put(key, "4", if_present=True)
    bucket.delete(key, if_present=True)
    with pytest.raises(ConditionError):
        bucket.put(key, "5", if_present=True)
    assert not bucket.get(key)


def test_an_update_merges_siblings(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    before = bucket.get(key).context
    assert bucket.update_json(key, adding("milk")) == ["milk"]
    bucket.put_json(key, ["eggs"], context=before)
    assert bucket.update_json(key, adding("tea"), ttl="1h") == ["eggs", "milk", "tea"]
    assert bucket.get_json(key) == ["eggs", "milk", "tea"]


def test_an_update_starts_again_if_another_write_came_first(
    client: Client, url: str, key: str
) -> None:
    bucket = client.bucket(BUCKET)
    bucket.put_json(key, 1)
    seen: list[list[int]] = []

    def add_one(siblings: list[int]) -> int:
        if not seen:
            with Client(url) as other:
                other.bucket(BUCKET).update_json(key, lambda siblings: sum(siblings) + 10)
        seen.append(siblings)
        return sum(siblings) + 1

    assert bucket.update_json(key, add_one) == 12
    assert seen == [[1], [11]]


def test_concurrent_updates_lose_nothing(url: str, key: str) -> None:
    items = [f"{number:02}" for number in range(40)]
    with Client(url, timeout=30) as client, ThreadPoolExecutor(8) as threads:
        bucket = client.bucket(BUCKET)
        list(threads.map(lambda item: bucket.update_json(key, adding(item)), items))
        assert bucket.update_json(key, adding()) == items


def test_a_listing_has_all_keys_with_the_prefix(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    names = [f"{key}/{number:04} +" for number in range(1_100)]
    for start in range(0, len(names), 1_000):
        client.batch(
            {"op": "put", "bucket": BUCKET, "key": name, "value": "x"}
            for name in names[start : start + 1_000]
        )
    bucket.put(f"{key}0", "x")
    assert list(bucket.keys(f"{key}/", r="all")) == names
    assert list(bucket.keys(f"{key}/", after=names[9], limit=1_050)) == names[10:1_060]
    assert list(bucket.keys(f"{key}/", limit=0)) == []


def test_many_keys_are_read_together(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    bucket.put(f"{key}/1", "one")
    found = bucket.get_all(f"{key}/{number}" for number in range(1_100))
    assert list(found) == [f"{key}/1"]
    one = found[f"{key}/1"].one()
    assert one and one.text() == "one"
    counters = client.bucket(f"{BUCKET}-counters").ensure(kind="counter")
    counters.counter(key).add(3)
    read = counters.get_all([key, f"{key}/absent"])
    assert [(name, found.json()) for name, found in read.items()] == [(key, 3)]


def test_a_batch_has_a_result_for_each_operation(client: Client, key: str) -> None:
    client.bucket(BUCKET).put(f"{key}1", "milk")
    put, got, absent = client.batch(
        [
            {"op": "put", "bucket": BUCKET, "key": key, "json": {"a": 1}},
            {"op": "get", "bucket": BUCKET, "key": f"{key}1"},
            {"op": "get", "bucket": BUCKET, "key": f"{key}2"},
        ],
        w="all",
    )
    one = got.one()
    assert one and one.text() == "milk"
    assert not absent
    client.bucket(BUCKET).put_json(key, {"a": 2}, context=put.context)
    assert client.bucket(BUCKET).get_json(key) == {"a": 2}


def test_a_batch_reports_the_operations_that_failed(client: Client, key: str) -> None:
    client.bucket(BUCKET).put(key, "milk")
    with pytest.raises(BatchError) as raised:
        client.batch(
            [
                {"op": "put", "bucket": BUCKET, "key": key, "value": "x", "if_absent": True},
                {"op": "put", "bucket": BUCKET, "key": f"{key}1", "value": "x"},
            ]
        )
    assert list(raised.value.errors) == [0]
    assert isinstance(raised.value.errors[0], ConditionError)
    assert raised.value.results[1].context


def test_counters(client: Client, key: str) -> None:
    counter = client.bucket(f"{BUCKET}-counters").ensure(kind="counter").counter(key)
    assert counter.get() == 0
    assert [counter.incr(), counter.add(-4, w="all"), counter.decr()] == [1, -3, -4]
    assert counter.get() == -4
    counter.delete()
    assert counter.get() == 0


def test_an_addition_with_an_op_id_counts_once(client: Client, key: str) -> None:
    counter = client.bucket(f"{BUCKET}-counters").ensure(kind="counter").counter(key)
    counter.add(5, op_id=key)
    counter.add(5, op_id=key, retry=True)
    assert counter.get() == 5


def test_a_counter_keeps_its_bounds(client: Client, key: str) -> None:
    stock = client.bucket(f"{BUCKET}-counters").ensure(kind="counter").counter(key)
    assert stock.incr(max=1) == 1
    with pytest.raises(ConditionError, match="value is 1, result would be more than 1"):
        stock.incr(max=1)
    assert stock.decr(min=0) == 0
    with pytest.raises(ConditionError, match="value is 0"):
        stock.add(-1, min=0)
    assert stock.get() == 0


def test_sets(client: Client, key: str) -> None:
    bucket = client.bucket(f"{BUCKET}-sets").ensure(kind="set")
    tags = bucket.set(key)
    tags.add("rust", "databases")
    shown = bucket.get_crdt(key)
    assert shown and shown.value == ["databases", "rust"]
    tags.remove("rust")
    tags.add("rust")
    # The context does not cover the element that was added since.
    tags.remove("rust", context=shown.context)
    assert tags.get() == {"rust", "databases"}
    tags.delete()
    assert tags.get() == set() and bucket.get_crdt(key) is None


def test_maps(client: Client, key: str) -> None:
    person = client.bucket(f"{BUCKET}-maps").ensure(kind="map").map(key)
    assert person.get() == {} and person.counter("visits").get() == 0
    person.update({"name_register": "Ada", "visits_counter": {"increment": 2}, "old_flag": True})
    person.remove("old_flag")
    assert person.counter("visits").incr() == 3
    person.flag("admin").set(True)
    person.map("address").register("city").set("London")
    person.map("address").set("floors").add("1", "2")
    assert person.map("address").register("city").get() == "London"
    assert person.flag("admin").get() and person.counter("visits").get() == 3
    person.map("address").register("city").delete()
    person.flag("admin").set(False)
    assert person.get() == {
        "name_register": "Ada",
        "visits_counter": 3,
        "address_map": {"floors_set": ["1", "2"]},
    }


def test_the_keys_of_a_group_are_read_and_written_together(client: Client, key: str) -> None:
    orders = client.bucket(f"{BUCKET}-orders").ensure(group_by="/")
    for number in range(5):
        orders.put_json(f"{key}/{number}", {"total": number})
    last = list(orders.range(f"{key}/", reverse=True, limit=2))
    assert [(entry.key, entry.json()["total"]) for entry in last] == [
        (f"{key}/4", 4),
        (f"{key}/3", 3),
    ]
    some = orders.range(f"{key}/", start=f"{key}/1", end=f"{key}/3")
    assert [entry.key for entry in some] == [f"{key}/1", f"{key}/2"]
    deletes: list[Any] = [
        {"op": "delete", "bucket": orders.name, "key": entry.key, "context": entry.context}
        for entry in last
    ]
    there: Any = {"op": "put", "bucket": orders.name, "key": f"{key}/0", "if_absent": True}
    with pytest.raises(ConditionError, match=f"{key}/0") as raised:
        client.batch([*deletes, {**there, "value": "x"}], atomic=True)
    assert not raised.value.is_outcome_unknown
    assert len(list(orders.keys(f"{key}/"))) == 5
    client.batch(deletes)
    assert list(orders.keys(f"{key}/")) == [f"{key}/{number}" for number in range(3)]


def test_a_range_has_counters_sets_and_maps(client: Client, key: str) -> None:
    counters = client.bucket(f"{BUCKET}-counters").ensure(kind="counter")
    counters.counter(f"{key}/a").add(3)
    assert [entry.json() for entry in counters.range(f"{key}/")] == [3]


def test_a_read_of_the_wrong_kind_is_rejected(client: Client, key: str) -> None:
    counters = client.bucket(f"{BUCKET}-counters").ensure(kind="counter")
    maps = client.bucket(f"{BUCKET}-maps").ensure(kind="map")
    counters.counter(key).add(3)
    maps.map(key).counter("n").add(3)
    for read in (counters.map(key).get, counters.map(key).flag("f").get, maps.set(key).get):
        with pytest.raises(TypeError, match="wrong bucket kind"):
            read()


def test_a_key_exists_after_a_put_or_a_change_in_a_batch(client: Client, key: str) -> None:
    counters = client.bucket(f"{BUCKET}-counters").ensure(kind="counter")
    operations: list[BatchOperation] = [
        {"op": "put", "bucket": BUCKET, "key": key, "value": "x"},
        {"op": "change", "bucket": counters.name, "key": key, "increment": 1},
        {"op": "delete", "bucket": BUCKET, "key": f"{key}1"},
    ]
    assert [bool(result) for result in client.batch(operations)] == [True, True, False]


def test_an_error_does_not_repeat_its_title(client: Client, key: str) -> None:
    with pytest.raises(BucketNotFoundError) as raised:
        client.bucket(key).properties()
    assert str(raised.value).lower().count("bucket not found") == 1


def test_counters_sets_and_maps_have_conditions(client: Client, key: str) -> None:
    bucket = client.bucket(f"{BUCKET}-sets").ensure(kind="set")
    tags = bucket.set(key)
    tags.add("rust", if_absent=True)
    with pytest.raises(ConditionError):
        tags.add("python", if_absent=True)
    first = bucket.get_crdt(key)
    assert first
    tags.add("python", if_match=first.context)
    with pytest.raises(ConditionError) as raised:
        tags.add("java", if_match=first.context)
    assert not raised.value.is_outcome_unknown
    with pytest.raises(ConditionError):
        tags.delete(if_match=first.context)
    assert tags.get() == {"rust", "python"}
    second = bucket.get_all([key])[key]
    delete: Any = {"op": "delete", "bucket": bucket.name, "key": key, "if_match": second.context}
    client.batch([delete])
    assert bucket.get_crdt(key) is None


def test_an_atomic_batch_can_write_to_several_buckets(client: Client, key: str) -> None:
    orders = client.bucket(f"{BUCKET}-orders").ensure(group_by="/")
    stock = client.bucket(f"{BUCKET}-stock").ensure(kind="counter", group_by="/")
    stock.counter(f"{key}/tea").incr()
    order: list[BatchOperation] = [
        {"op": "put", "bucket": orders.name, "key": f"{key}/1", "value": "tea"},
        {"op": "change", "bucket": stock.name, "key": f"{key}/tea", "increment": -1, "min": 0},
    ]
    client.batch(order, atomic=True)
    assert stock.counter(f"{key}/tea").get() == 0
    order[0]["key"] = f"{key}/2"
    with pytest.raises(ConditionError, match="value is 0"):
        client.batch(order, atomic=True)
    assert list(orders.keys(f"{key}/")) == [f"{key}/1"]


def test_an_atomic_batch_fails_like_a_single_write(client: Client, key: str) -> None:
    stock = client.bucket(f"{BUCKET}-stock").ensure(kind="counter", group_by="/")
    stock.counter(f"{key}/tea").incr()
    take: list[BatchOperation] = [
        {"op": "change", "bucket": stock.name, "key": f"{key}/{item}", "increment": -1, "min": 0}
        for item in ("tea", "milk")
    ]
    with pytest.raises(ConditionError, match="value is 0"):
        client.batch(take, atomic=True)
    assert stock.counter(f"{key}/tea").get() == 1


def test_conditions_have_the_same_names_in_batches(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    put: BatchOperation = {"op": "put", "bucket": BUCKET, "key": key, "value": b"\xff"}
    with pytest.raises(BatchError):
        client.batch([{**put, "if_present": True}])
    client.batch([{**put, "if_absent": True}])
    client.batch([{**put, "if_present": True}])
    found = bucket.get(key).one()
    assert found and found.data == b"\xff"
    client.batch([{"op": "delete", "bucket": BUCKET, "key": key, "if_match": found.dot}])
    assert not bucket.get(key)


def test_a_session_reads_its_own_writes(client: Client, key: str) -> None:
    session = Session()
    bucket = client.in_session(session).bucket(BUCKET)
    for number in range(20):
        # Without the session, reads could miss these puts.
        bucket.put_json(key, number, w="one")
        assert bucket.get_json(key, r="one") == number
    continued = client.in_session(Session(str(session))).bucket(BUCKET)
    continued.put(key, "last", w="one")
    last = continued.get(key, r="one").one()
    assert last and last.text() == "last"


def test_a_session_must_be_complete() -> None:
    for text in ["x", "AAAA", "WzFd"]:
        with pytest.raises(ValueError, match="invalid or truncated session"):
            Session(text)


def test_buckets_are_created_changed_and_dropped(client: Client) -> None:
    bucket = client.bucket(f"{BUCKET}-dropped")
    bucket.ensure(max_siblings=8).ensure(w="all", ttl="1h")
    properties = bucket.properties()
    assert (properties["max_siblings"], properties["w"], properties["ttl"]) == (8, "all", "1h")
    assert bucket.name in [bucket["name"] for bucket in client.buckets()]
    version = properties["version"]
    assert bucket.ensure(w="all", ttl=3600).properties()["version"] == version
    bucket.drop()
    for request in (bucket.properties, lambda: bucket.get("k"), lambda: bucket.put("k", "v")):
        with pytest.raises(BucketNotFoundError):
            request()
    assert not bucket.ensure().get("k")


def test_problems_say_what_happened(client: Client, key: str) -> None:
    with pytest.raises(ProblemError, match="pr") as raised:
        client.bucket(BUCKET).put(key, "x", pr=1)
    error = raised.value
    assert (error.status, error.kind) == (400, "bad-parameter")
    assert error.document["parameter"] == "pr"
    assert not error.is_outcome_unknown and not error.is_retryable


def test_an_update_must_return_the_new_value(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    bucket.put_json(key, {"a": 1})
    with pytest.raises(TypeError, match="must return the new value"):
        bucket.update_json(key, lambda siblings: siblings[0].update(b=2))
    assert bucket.get_json(key) == {"a": 1}


def test_an_update_can_decline_to_write(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    with pytest.raises(IndexError):
        bucket.update_json(key, lambda siblings: siblings[0])
    assert not bucket.get(key)


def test_wrong_values_are_explained(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    wrong: Any = {"a": 1}
    with pytest.raises(TypeError, match="not dict; use put_json"):
        bucket.put(key, wrong)
    wrong = 5
    with pytest.raises(TypeError, match="keys .* must be str, not int"):
        bucket.put(wrong, "x")
    bucket.put(key, "milk")
    for read in (bucket.get_json, lambda key: bucket.update_json(key, adding())):
        with pytest.raises(ValueError, match=f"invalid JSON in key '{key}'"):
            read(key)


def test_contexts_and_conditions_are_texts(client: Client, key: str) -> None:
    bucket = client.bucket(BUCKET)
    bucket.put(key, "1")
    found = bucket.get(key)

    def rejected(explanation: str, **wrong: Any) -> None:
        operation: Any = {"op": "delete", "bucket": BUCKET, "key": key, **wrong}
        with pytest.raises(TypeError, match=explanation):
            bucket.put(key, "2", **wrong)
        with pytest.raises(TypeError, match=explanation):
            bucket.set(key).remove("2", **wrong)
        with pytest.raises(TypeError, match=explanation):
            client.batch([operation])

    rejected("not Entry; pass entry.context", context=found)
    rejected("if_match must be str, not Entry", if_match=found)
    rejected("if_match must be str, not Value", if_match=found.one())
    rejected("if_match must be str, not NoneType", if_match=None)
    assert bucket.get(key) == found


def test_a_timeout_must_be_positive(client: Client, url: str, key: str) -> None:
    for timeout in (0, -1):
        with pytest.raises(ValueError, match="positive number of seconds"):
            Client(url, timeout=timeout)
        with pytest.raises(ValueError, match="positive number of seconds"):
            client.bucket(BUCKET).get(key, timeout=timeout)
    wrong: Any = "5s"
    with pytest.raises(TypeError, match="a number of seconds or a timedelta, not str"):
        Client(url, timeout=wrong)


def test_a_url_needs_a_scheme() -> None:
    for url in ("127.0.0.1:8080", "localhost:8080", "quic://localhost:8080"):
        with pytest.raises(ValueError, match="use 'http://[^:/]+:8080'"):
            Client(url)


def test_a_path_or_a_list_is_no_url() -> None:
    paths: list[Any] = ["/srv/prod/client.toml", "client.toml", "./client", Path("/srv"), "http://"]
    for path in paths:
        with pytest.raises(ValueError, match="set the environment variable QUORATE_CONFIG"):
            Client(path)
    urls: Any = ["http://a", "http://b"]
    with pytest.raises(TypeError, match="not list; use Client"):
        Client(urls)


def test_errors_about_arguments_name_the_blocking_class(url: str) -> None:
    with Client(url) as client:
        bucket: Any = client.bucket(BUCKET)
        calls = {"Counter.add": bucket.counter("k").add, "Bucket.get": bucket.get}
        for name, call in calls.items():
            assert call.__qualname__ == name
            with pytest.raises(TypeError, match="missing 1 required") as raised:
                call()
            assert "Async" not in str(raised.value)


@pytest.mark.parametrize("meta", [{"note": "two\nlines"}, {"a name": "x"}, {"note": " padded "}])
def test_a_get_returns_metadata_that_no_header_can_hold(
    client: Client, key: str, meta: dict[str, str]
) -> None:
    meta = {**meta, "by": "ada"}
    put: Any = {"op": "put", "bucket": "client-test", "key": key, "value": "x", "meta": meta}
    client.batch([put], w="all")
    for reader in (client, client.in_session(Session())):
        [value] = reader.bucket("client-test").get(key).siblings
        assert (value.data, value.meta) == (b"x", meta)


def test_a_session_reads_again_if_the_value_changes_before_its_metadata(
    url: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(text: str) -> None:
        operation: Any = {"op": "put", "bucket": "client-test", "key": key, "value": text}
        operation["meta"] = {"note": f"{text}\n"}
        with Client(url) as writer:
            writer.batch([operation], w="all")

    methods: list[str] = []

    def overwrite_once(request: Any) -> None:
        methods.append(request.method)
        if len(methods) == 2:
            put("second")

    async def back_off(_: float) -> None:
        methods.append("backoff")

    put("first")
    with hooked(Client(url), overwrite_once) as client:
        monkeypatch.setattr(client._inner._sender.transport, "sleep", back_off)
        [value] = client.in_session(Session()).bucket("client-test").get(key).siblings
    assert (value.data, value.meta) == (b"second", {"note": "second\n"})
    assert methods == ["GET", "POST", "backoff", "GET", "POST"]
