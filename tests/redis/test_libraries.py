"""Uses the frontend through libraries that need lists, sorted sets, or multi-key scripts."""

import asyncio
import os
import queue
import time
from concurrent.futures import ThreadPoolExecutor

import limits
import pytest
import redis
from apscheduler.jobstores.redis import RedisJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from cashews import Cache
from sites import eventually


@pytest.fixture(params=["moving-window", "sliding-window-counter"])
def limiter(request, url):
    return limits.strategies.STRATEGIES[request.param](limits.storage.storage_from_string(url))


def test_a_window_of_limits_admits_exactly_its_limit(limiter, name):
    limit = limits.parse("25/hour")
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda _: limiter.hit(limit, name), range(40))) == 25
    assert limiter.get_window_stats(limit, name).remaining == 0
    assert limiter.hit(limit, f"{name}-other", cost=20)
    assert limiter.get_window_stats(limit, f"{name}-other").remaining == 5
    limiter.clear(limit, name)
    assert limiter.hit(limit, name)


def test_a_window_of_limits_moves_on(limiter, name):
    limit, began = limits.parse("4 per 2 seconds"), time.time()
    assert limiter.hit(limit, name, cost=4)
    # The sliding window renames its key meanwhile.
    eventually(lambda: limiter.hit(limit, name))
    assert time.time() - began > 1.99


# The job store pickles the name of a job's function, so the function cannot be a closure.
runs = queue.Queue()


def job(word):
    runs.put(word)


def create_scheduler(url, prefix):
    pool = redis.ConnectionPool.from_url(url)
    store = RedisJobStore(0, f"{prefix}.jobs", f"{prefix}.run_times", connection_pool=pool)
    defaults = {"misfire_grace_time": None}
    return BackgroundScheduler(jobstores={"default": store}, job_defaults=defaults)


@pytest.mark.skipif("NODES" not in os.environ, reason="Redis allows any keys in a transaction")
def test_apscheduler_gets_crossslot_with_default_settings(url, name):
    scheduler = create_scheduler(url, name)
    scheduler.start(paused=True)
    try:
        with pytest.raises(redis.exceptions.ClusterCrossSlotError, match="--non-atomic-multi true"):
            scheduler.add_job(job, "interval", ["later"], hours=1)
    finally:
        scheduler.shutdown()
    with redis.Redis.from_url(url) as client:
        assert client.exists(f"{name}.jobs", f"{name}.run_times") == 0


@pytest.mark.parametrize("remedy", ["non_atomic_multi", "hash tag"])
def test_apscheduler_runs_the_jobs_of_another_scheduler(url, non_atomic_url, name, remedy):
    # The first case may have left a run of its repeating job.
    while not runs.empty():
        runs.get()
    location = (url, f"{{{name}}}") if remedy == "hash tag" else (non_atomic_url, name)
    first = create_scheduler(*location)
    second = create_scheduler(*location)
    first.start(paused=True)
    first.add_job(job, "interval", ["later"], id="later", hours=1)
    first.add_job(job, "interval", ["paused"], id="paused", seconds=0.1).pause()
    first.add_job(job, "interval", ["often"], id="often", seconds=0.1)
    first.add_job(job, "date", ["once"], id="once")
    second.start()
    try:
        words = []
        eventually(lambda: words.append(runs.get(timeout=10)) or words.count("often") == 3)
        assert sorted(words) == ["often", "often", "often", "once"]
        eventually(lambda: [job.id for job in second.get_jobs()] == ["often", "later", "paused"])
        second.remove_job("later")
        assert first.get_job("later") is None
    finally:
        second.shutdown()
        first.shutdown()


@pytest.mark.filterwarnings("ignore:Call to deprecated close")
def test_cashews_deletes_the_keys_of_a_tag(url, name):
    async def use():
        cache = Cache()
        # By default, the library hides errors.
        cache.setup(url, suppress=False)
        # It takes 100 keys of a tag at a time.
        keys = [f"{name}:{number}" for number in range(120)]
        for key in keys:
            await cache.set(key, "milk", expire="1h", tags=[f"{name}-drinks"])
        await cache.set(name, "eggs", expire="1h", tags=[f"{name}-food"])
        assert set(await cache.get_many(*keys)) == {"milk"}
        await cache.delete_tags(f"{name}-drinks")
        assert set(await cache.get_many(*keys)) == {None}
        assert await cache.get(name) == "eggs"
        await cache.close()

    asyncio.run(use())
