import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent
SECRET_KEY = os.environ.get("CHAT_SECRET_KEY", "for this example only")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "chat.urls"
INSTALLED_APPS = ["chat", "clusterkit.contrib.django"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware", "django.middleware.csrf.CsrfViewMiddleware"]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]

# The back ends share one node in each process. With the database, sessions and tasks survive a restart of all workers.
CHANNEL_LAYERS = {
    "default": {"BACKEND": "clusterkit.contrib.channels.ChannelLayer", "CONFIG": {"group": "django-chat"}}
}
CACHES = {
    "default": {
        "BACKEND": "clusterkit.contrib.django.Cache",
        "LOCATION": "django-chat",
        "OPTIONS": {"database": os.environ.get("CLUSTERKIT_DATABASE", f"sqlite:///{BASE_DIR}/chat.db")},
    }
}
TASKS = {"default": {"BACKEND": "clusterkit.contrib.django.TaskBackend", "OPTIONS": {"group": "django-chat"}}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
