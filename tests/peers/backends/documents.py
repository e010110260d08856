"""A Django application for gunicorn that takes uploads and sends a large download.

Django reads a chunked body as empty, and each slow client occupies one of gunicorn's workers.
"""

import hashlib
import random

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

DOCUMENT = random.Random(1).randbytes(8 << 20)


def receipt(body: bytes) -> bytes:
    """Return what the application answers to the upload of `body`."""
    return hashlib.sha256(body).hexdigest().encode()


def upload(request: HttpRequest) -> HttpResponse:
    return HttpResponse(receipt(request.body))


urlpatterns = [
    path("", lambda _: HttpResponse("hello")),
    path("upload", upload),
    path("download", lambda _: HttpResponse(DOCUMENT)),
]


def application():
    """Return the WSGI application; gunicorn calls this."""
    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        MIDDLEWARE=["django.middleware.common.CommonMiddleware"],  # It sets `Content-Length`.
    )
    return get_wsgi_application()
