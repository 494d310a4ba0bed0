from django.contrib.sessions.backends.base import SessionBase
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import path


class SessionRequest(HttpRequest):
    """A request that has passed the session middleware."""

    session: SessionBase


def page(request: SessionRequest) -> HttpResponse:
    if request.method == "POST":
        request.session["name"] = str(request.POST.get("name", "")).strip()[:40] or "anonymous"
        return redirect("/")
    return render(request, "chat.html", {"name": request.session.get("name")})


urlpatterns = [path("", page)]
