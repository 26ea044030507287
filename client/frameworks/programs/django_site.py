"""A Django site for gunicorn. With `--preload`, it makes calls before the workers are forked."""

import os
import secrets

from coracle_kv import Client
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={"default": {"BACKEND": "coracle_kv.django.Cache", "LOCATION": os.environ["SEEDS"]}},
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["stderr"]},
    },
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY=secrets.token_hex(),
    SESSION_ENGINE="coracle_kv.django_sessions",
)
application = get_wsgi_application()

kv = Client(os.environ["SEEDS"])
kv.increment("loads")
cache.add("cached", 0, None)
active = set()


def visit(request):
    active.add(request)
    count = kv.increment("count")
    counts = {"count": count, "active": len(active), "worker": os.getpid()}
    active.remove(request)
    visits = request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse({**counts, "visits": visits, "cached": cache.incr("cached")})


def logout(request):
    request.session.flush()
    return JsonResponse({})


urlpatterns = [path("visit", visit), path("logout", logout)]
