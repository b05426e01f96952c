import socketio
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

from . import chat

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="for tests")
sio, route = chat.create("asgi")
urlpatterns = [path("app/<action>/<text>", lambda _, action, text: HttpResponse(async_to_sync(route)(action, text)))]
app = socketio.ASGIApp(sio, get_asgi_application())
