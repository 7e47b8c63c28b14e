"""What the tests in Python share."""

import json
import os
import uuid
from contextlib import ExitStack

import pytest
from balancer import Balancer
from sites import start_sites
from valkey_server import Valkey


@pytest.fixture(scope="session")
def url():
    """The address of the frontend, without the number of a database."""
    return os.environ["REDIS_URL"].rstrip("/")


@pytest.fixture(scope="session")
def non_atomic_url(url):
    """The address of the database that has `non_atomic_multi`."""
    return f"{url}/3"


@pytest.fixture
def name():
    """The beginning of the keys of one test, so that it can run again on the same cluster."""
    return f"test-{uuid.uuid4()}"


@pytest.fixture(scope="session")
def regions():
    """The nodes of each region, if the script has started a cluster."""
    regions = {}
    for node in json.loads(os.environ.get("NODES", "{}")).get("nodes", []):
        regions.setdefault(node["region"], []).append(node)
    return regions


@pytest.fixture(scope="session")
def sites(regions, url):
    """The addresses of the sites in each region, by name."""
    balancers = [
        Balancer([node["redis"].rsplit(":", 1) for node in nodes]) for nodes in regions.values()
    ]
    with start_sites([balancer.url for balancer in balancers] or [url]) as sites:
        yield sites


@pytest.fixture
def start_valkey():
    """A function that starts an empty Valkey with further arguments. The test's end stops it."""
    if "VALKEY_SERVER" not in os.environ:
        pytest.skip("needs Valkey")
    with ExitStack() as servers:
        yield lambda *options: servers.enter_context(Valkey(os.environ["VALKEY_SERVER"], *options))
