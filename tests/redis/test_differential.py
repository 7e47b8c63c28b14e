"""Compares three nodes with Valkey. `scripts/checks/redis --help` says how to run it for longer."""

import os

import pytest
from differential.large import LargeCollections
from differential.run import DATABASES, Run
from differential.steps import Difference
from nodes import Nodes


def start(nodes):
    """Starts the nodes, with databases that allow transactions across hash tags, as Valkey does."""
    nodes.start_all()
    for number in DATABASES:
        nodes.run("bucket", "create", f"redis-{number}", "--kind=redis", "--non-atomic-multi=true")


def test_random_commands_have_the_same_effect_as_in_valkey(start_valkey):
    valkey = start_valkey()
    # A seed always gives the same commands. Only the elements that `SPOP` removes differ.
    seed = int(os.environ.get("RANDOM_SEED", 1))
    count = int(os.environ.get("RANDOM_COMMANDS", 10_000))
    with Nodes(os.environ["QUORATE_BINARY"]) as nodes:
        start(nodes)
        run = Run(nodes.redis_ports, valkey.port, seed)
        try:
            run.run(count)
        except Difference as difference:
            pytest.fail(f"seed {seed}:\n{run.explain(difference)}", pytrace=False)
    print(f"seed {seed}: {run.count} commands of {len(run.table)} kinds, and no difference")


def test_large_collections_behave_as_in_valkey(start_valkey):
    valkey = start_valkey()
    seed = int(os.environ.get("RANDOM_SEED", 1))
    with Nodes(os.environ["QUORATE_BINARY"]) as nodes:
        start(nodes)
        run = Run(nodes.redis_ports, valkey.port, seed)
        try:
            LargeCollections(run).compare()
        except Difference as difference:
            pytest.fail(f"seed {seed}:\n{run.explain(difference)}", pytrace=False)
