"""Uses the frontend through Django's own cache, through django-redis, and through sessions."""

from importlib import import_module

import pytest


@pytest.fixture(scope="module", autouse=True)
def settings():
    import django_app  # noqa: F401  Sets Django up.
    from django.core.management import call_command

    call_command("migrate", verbosity=0)


@pytest.fixture(params=["default", "django-redis"])
def cache(request):
    from django.core.cache import caches

    return caches[request.param]


def test_the_cache(cache, name):
    assert cache.get(name, "none") == "none"
    assert cache.add(name, {"drinks": ["milk", None]}, timeout=100) is True
    assert cache.add(name, "eggs") is False
    assert cache.get(name) == {"drinks": ["milk", None]}
    assert cache.touch(name, 200) is True
    assert cache.touch(name, None) is True
    assert cache.touch(f"{name}-none") is False
    assert name in cache
    assert cache.delete(name) is True
    assert cache.delete(name) is False
    assert cache.get_or_set(name, lambda: "tea", 100) == "tea"
    cache.set(name, "x", timeout=0)
    assert cache.get(name) is None


def test_counters_of_the_cache(cache, name):
    with pytest.raises(ValueError):
        cache.incr(name)
    cache.set(name, 10, timeout=100)
    assert cache.incr(name, 5) == 15
    assert cache.decr(name) == 14
    assert cache.get(name) == 14


def test_many_keys_of_the_cache(cache, name):
    values = {f"{name}-{number}": number * "x" for number in range(20)}
    cache.set_many(values, timeout=100)
    assert cache.get_many([*values, name]) == values
    cache.delete_many(list(values)[:15])
    assert len(cache.get_many(values)) == 5
    cache.clear()
    assert cache.get_many(values) == {}


def test_what_only_django_redis_has(name):
    from django.core.cache import caches

    cache = caches["django-redis"]
    cache.set_many({f"{name}-{number}": number for number in range(30)}, timeout=100)
    assert 90 < cache.ttl(f"{name}-1") <= 100
    assert cache.persist(f"{name}-1") is True
    assert cache.ttl(f"{name}-1") is None
    assert len(cache.keys(f"{name}-1*")) == len(list(cache.iter_keys(f"{name}-1*"))) == 11
    assert cache.delete_pattern(f"{name}-*") == 30
    cache.set(name, "a text", timeout=100)
    assert cache.incr_version(name) == 2
    assert cache.get(name, version=2) == "a text"
    with cache.lock(f"{name}-lock", timeout=10):
        assert cache.lock(f"{name}-lock").acquire(blocking=False) is False
    assert cache.hset(name, "field", [1, 2]) == 1
    assert cache.hkeys(name) == ["field"]


@pytest.mark.parametrize("engine", ["cache", "cached_db"])
@pytest.mark.parametrize("alias", ["default", "django-redis"])
def test_sessions(engine, alias):
    from django.test import Client, override_settings

    engine = f"django.contrib.sessions.backends.{engine}"
    with override_settings(SESSION_ENGINE=engine, SESSION_CACHE_ALIAS=alias):
        browser = Client()
        assert browser.get("/login/ada").content == b"ada"
        assert browser.get("/me").content == b"ada"
        key = browser.cookies["sessionid"].value
        store = import_module(engine).SessionStore
        assert store(key)["visits"] == 1
        assert browser.get("/logout").content == b"nobody"
        assert not store().exists(key)
        assert browser.get("/me").content == b"nobody"
