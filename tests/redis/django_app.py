"""A site that keeps its cache and its sessions in Redis, with the settings of Django's guide."""

import os

import django
from django.conf import settings
from django.http import HttpResponse
from django.urls import path
from redis.backoff import ExponentialBackoff
from redis.retry import Retry

url = os.environ["REDIS_URL"]

settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": f"{url}/1",
            # Django logs a user out if it cannot read the session. So try again if a node is lost.
            "OPTIONS": {"retry": Retry(ExponentialBackoff(), 5)},
        },
        "django-redis": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": f"{url}/2",
            "OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"},
        },
    },
    DEBUG=True,  # Print errors.
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.sessions"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="for tests only",
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()


def login(request, user):
    request.session.cycle_key()
    request.session["user"] = user
    return HttpResponse(user)


def me(request):
    if "user" not in request.session:
        return HttpResponse("nobody")
    # Each visit of a user also writes the session, as a shopping cart would.
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["user"])


def logout(request):
    request.session.flush()
    return HttpResponse("nobody")


urlpatterns = [path("login/<user>", login), path("me", me), path("logout", logout)]

if __name__ == "__main__":
    from django.core.wsgi import get_wsgi_application

    from serve import serve

    serve(get_wsgi_application())
