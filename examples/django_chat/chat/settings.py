import os

SECRET_KEY = os.environ.get("CHAT_SECRET_KEY", "for this example only")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "chat.urls"
INSTALLED_APPS = ["chat"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware", "django.middleware.csrf.CsrfViewMiddleware"]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]

# These are the only settings that know about clusterkit. With the database, sessions survive a restart of all workers.
CHANNEL_LAYERS = {
    "default": {"BACKEND": "clusterkit.contrib.channels.ChannelLayer", "CONFIG": {"group": "django-chat"}}
}
CACHES = {
    "default": {
        "BACKEND": "clusterkit.contrib.django.Cache",
        "LOCATION": "django-chat",
        "OPTIONS": {"database": os.environ.get("CLUSTERKIT_DATABASE", "sqlite:///chat.db")},
    }
}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
