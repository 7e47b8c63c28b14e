"""Uses a client that openapi-python-client has generated from the OpenAPI document.

usage: client_test.py URL
"""

import sys
import unittest
import uuid
from io import BytesIO

from quorate_openapi import Client
from quorate_openapi.api.buckets import put_bucket
from quorate_openapi.api.keys import delete_key, get_key, list_keys, put_key
from quorate_openapi.api.typed import change_typed_value, get_typed_value
from quorate_openapi.models import (
    BucketKind,
    BucketProperties,
    CounterOperation,
    Problem,
    QuorumName,
    Siblings,
)
from quorate_openapi.types import File

client = None


def value(text):
    return File(payload=BytesIO(text.encode()))


class GeneratedClient(unittest.TestCase):
    def setUp(self):
        # Each test has its own bucket, so that it can run again on the same cluster.
        self.bucket = f"client-test-{uuid.uuid4()}"

    def put(self, key, text, **options):
        response = put_key.sync_detailed(
            self.bucket, key, client=client, body=value(text), **options
        )
        self.assertEqual(response.status_code, 204, response.content)
        return response

    def get(self, key, **options):
        return get_key.sync_detailed(self.bucket, key, client=client, **options)

    def test_a_value_is_returned_as_it_was_put(self):
        key = "a key/with ümlauts & slashes"
        self.put(key, "milk", w=QuorumName.ALL)
        response = self.get(key, r=2)
        self.assertEqual(response.status_code, 200)
        self.assertEqual(response.parsed.payload.read(), b"milk")

    def test_siblings_are_returned_and_replaced(self):
        self.put("ada", "milk")
        self.put("ada", "eggs", quorate_context="none")
        response = self.get("ada")
        self.assertEqual(response.status_code, 300)
        self.assertIsInstance(response.parsed, Siblings)
        values = {sibling.value for sibling in response.parsed.siblings}
        self.assertEqual(values, {"milk", "eggs"})
        self.put("ada", "milk and eggs", quorate_context=response.parsed.context)
        self.assertEqual(self.get("ada").parsed.payload.read(), b"milk and eggs")

    def test_a_deleted_key_is_a_problem_document(self):
        self.put("ada", "milk")
        response = delete_key.sync_detailed(self.bucket, "ada", client=client)
        self.assertEqual(response.status_code, 204)
        problem = self.get("ada").parsed
        self.assertIsInstance(problem, Problem)
        self.assertEqual(problem.type_.value, "urn:quorate:problem:key-not-found")

    def test_all_pages_of_a_listing(self):
        for key in ["a", "b+c", "d"]:
            self.put(key, "x")
        page = list_keys.sync(self.bucket, client=client, limit=2)
        self.assertEqual(page.keys, ["a", "b+c"])
        page = list_keys.sync(self.bucket, client=client, after=page.next_)
        self.assertEqual(page.keys, ["d"])
        self.assertIsNone(page.next_)

    def test_an_increment_counts_once(self):
        properties = BucketProperties(kind=BucketKind.COUNTER)
        bucket = put_bucket.sync(self.bucket, client=client, body=properties)
        self.assertEqual(bucket.kind, BucketKind.COUNTER)
        operation = CounterOperation(increment=5, op_id=str(uuid.uuid4()))
        for retry in [False, True]:
            operation.retry = retry
            response = change_typed_value.sync_detailed(
                self.bucket, "home", client=client, body=operation
            )
            self.assertEqual(response.status_code, 204, response.content)
        counter = get_typed_value.sync(self.bucket, "home", client=client)
        self.assertEqual(counter.value, 5)


if __name__ == "__main__":
    client = Client(base_url=sys.argv.pop(1), raise_on_unexpected_status=True)
    unittest.main()
