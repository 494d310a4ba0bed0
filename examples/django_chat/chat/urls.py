from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import path


def page(request: HttpRequest) -> HttpResponse:
    if request.method == "POST":
        request.session["name"] = request.POST.get("name", "").strip()[:40] or "anonymous"
        return redirect("/")
    return render(request, "chat.html", {"name": request.session.get("name")})


urlpatterns = [path("", page)]
