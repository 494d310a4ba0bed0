from argparse import ArgumentParser
from typing import Any

from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.core.management.base import BaseCommand, CommandError


class Command(BaseCommand):
    help = "Send a message to everybody in a room. The command is a client: it does not join the ring of the workers."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("room")
        parser.add_argument("text")

    def handle(self, *, room: str, text: str, **_: Any) -> None:
        layer = get_channel_layer()
        if layer is None:
            raise CommandError("the settings have no CHANNEL_LAYERS")
        message = {"type": "chat.message", "name": "announcement", "text": text}
        async_to_sync(layer.group_send)(f"room.{room}", message)
